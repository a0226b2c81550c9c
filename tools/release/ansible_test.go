package main

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

var guidePlaybook = regexp.MustCompile("(?s)# Ansible\n.*?```yaml\n(.*?)```")

// runAnsibleRole runs the playbook of the installation guide twice.
func (l *lan) runAnsibleRole(t *testing.T) {
	l.t = t
	all := l.addWithoutPackage()
	inventory := ""
	for i, m := range all { // a script takes the place of ssh, whose last argument is the remote command
		ssh := fmt.Sprint(l.dir, "/ssh", i)
		script := fmt.Sprintf("#!/bin/bash\nexec env -i PATH=/usr/sbin:/usr/bin LANG=C.UTF-8 %s sh -c \"${@: -1}\"\n",
			strings.Join(m.enter, " "))
		must(t, os.WriteFile(ssh, []byte(script), 0o755))
		inventory += fmt.Sprintf("host%d ansible_ssh_executable=%s ansible_user=root\n", i, ssh)
	}
	deb, _ := artifact(t, "current", "deb")
	repository := strings.Replace(strings.Trim(bucket, "'"), "shop", "ansible", 1)
	playbook := string(guidePlaybook.FindSubmatch(readFile(t, installPage))[1])
	playbook = strings.NewReplacer("cairn_VERSION_amd64.deb", deb, "s3://bucket/shop", repository).Replace(playbook)
	must(t, os.WriteFile(l.dir+"/inventory", []byte(inventory), 0o644))
	must(t, os.WriteFile(l.dir+"/playbook.yml", []byte(playbook), 0o644))
	roles, err := filepath.Abs("../../deploy/ansible/roles")
	must(t, err)
	play := withKey + "LC_ALL=C.UTF-8 ANSIBLE_PIPELINING=1 ANSIBLE_SSH_TRANSFER_METHOD=piped " +
		"ANSIBLE_ROLES_PATH=" + roles + " ansible-playbook -v -i inventory playbook.yml"

	must(t, checkOutput(l.shell(play+" --limit host1 2>&1 || true"), "omit --limit"))
	out := l.run(play + " >play.log 2>&1 || { cat play.log >&2; exit 1; }; cat play.log")
	if strings.Contains(out, s3Pass) || strings.Contains(out, "cairn1.") {
		t.Errorf("the output has a secret:\n%s", out)
	}
	l.query(all[0], "select 'ok'")
	must(t, checkOutput(all[0].shell("cairn shard backup ls pg/0"), "full"))
	l.checkNoSecrets(all)
	all[1].run("cairn policy set pg 'full_backups=0 4 * * SAT'") // the first host's cluster.yaml has another schedule
	if out := l.run(play + " 2>&1"); strings.Count(out, "changed=0") != len(all) {
		t.Errorf("the second run has changed something:\n%s", out)
	}
}
