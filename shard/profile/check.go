package profile

// CheckRequest is what the command "check" of an agent reads from its standard input, in JSON. The command prints a
// CheckReport in JSON, and exits with 0 even if that has problems. Setup runs it as root, and the demo as any user.
type CheckRequest struct {
	Step Step `json:"step"`
	// File is the text of the agent's file, which may not have been written yet.
	File string `json:"file"`
	// Shards is Values.Shards. A sharded database may need more of a machine.
	Shards int `json:"shards,omitempty"`
	// Secrets has the values of a repository's secrets, for StepRepository. Without SecretPassphrase, the agent does
	// not try to decrypt the backups.
	Secrets map[string]string `json:"secrets,omitempty"`
}

// Step selects what an agent checks.
type Step string

// The values of Step. Only a profile with Backups gets the last two.
const (
	// StepMachine looks for all that would keep the servers from running here, and changes nothing. The caller checks
	// the ports of the profile.
	StepMachine Step = "machine"
	// StepClear removes the CheckReport.Obstacle of StepMachine, after the operator has agreed.
	StepClear Step = "clear"
	// StepRepository tests the repository with CheckRequest.Secrets, before the agent has started.
	StepRepository Step = "repository"
	// StepJoined tests the repository with the secrets that the running agent gets from its cluster.
	StepJoined Step = "joined"
)

// CheckReport is the answer to a CheckRequest.
type CheckReport struct {
	// Problems stop the setup, and Warnings do not. Each starts with its subject and a colon, and says what to do.
	Problems []string `json:"problems,omitempty"`
	Warnings []string `json:"warnings,omitempty"`
	// Keys has keys for the agent's file, such as the directory of the programs that were checked. Setup adds those
	// that the operator has not set, and passes them on to the other machines.
	Keys map[string]string `json:"keys,omitempty"`
	// Directories lists where the servers keep data outside the agent's directory. Setup checks their disks.
	Directories []string `json:"directories,omitempty"`
	// Obstacle describes an unused server that has or would take Profile.Port, and that StepClear would stop and
	// disable without deleting its files.
	Obstacle string `json:"obstacle,omitempty"`
	// HasBackups reports that StepRepository has found the backups of a database.
	HasBackups bool `json:"has_backups,omitempty"`
}

// Refuse adds a problem, unless err is nil.
func (r *CheckReport) Refuse(subject string, err error) {
	if err != nil {
		r.Problems = append(r.Problems, subject+": "+err.Error())
	}
}
