package durable

import "encoding/json"

// plain is a State without its methods.
type plain State

// stored is the content of state.json. It has the flags of version 0.4 for Role and Origin, so that an operator can
// both upgrade from that version and go back to it.
type stored struct {
	plain
	Primary         bool
	Unverified      bool
	FromBackup      bool  `json:",omitempty"`
	FromStandby     bool  `json:",omitempty"`
	FloorSuperseded *bool // nil in the files of version 0.4
}

// MarshalJSON implements json.Marshaler.
func (s State) MarshalJSON() ([]byte, error) {
	return json.Marshal(stored{
		plain:           plain(s),
		Primary:         s.IsPrimary(),
		Unverified:      s.IsUnverified(),
		FromBackup:      s.Origin == FromBackup,
		FromStandby:     s.Origin == FromStandby,
		FloorSuperseded: &s.FloorSuperseded,
	})
}

// UnmarshalJSON implements json.Unmarshaler.
func (s *State) UnmarshalJSON(text []byte) error {
	var file stored
	if err := json.Unmarshal(text, &file); err != nil {
		return err
	}
	*s = State(file.plain)
	switch {
	case file.Primary:
		s.Role = Primary
	case file.Unverified:
		s.Role = FormerPrimary
	}
	switch {
	case file.FromBackup:
		s.Origin = FromBackup
	case file.FromStandby:
		s.Origin = FromStandby
	}
	s.FloorSuperseded = s.Superseded
	if file.FloorSuperseded != nil {
		s.FloorSuperseded = *file.FloorSuperseded
	}
	s.clearObsolete() // version 0.4 left such values in the file
	return nil
}
