package declare

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
)

// step is one change, with the statements that make it. They run in one transaction.
type step struct {
	shard.ObjectChange
	database string // empty: any
	sql      string
	password string // if it is set, its SCRAM verifier is appended to sql
}

// planner compares a specification with a catalog. It does no I/O.
type planner struct {
	spec    Spec
	present catalog
	request shard.Objects

	steps    []step
	problems problems
}

// plan returns the steps that make the catalog match the specification. Each step needs only earlier ones.
func plan(spec Spec, present catalog, request shard.Objects) ([]step, problems) {
	p := &planner{spec: spec, present: present, request: request}
	for _, phase := range []func(string, Role){p.createRole, p.alterRole, p.revoke, p.grant} {
		for _, name := range sortedKeys(spec.Roles) {
			if r := spec.Roles[name]; !r.Absent && !present.roles[name].Privileged {
				phase(name, r)
			}
		}
	}
	for _, name := range sortedKeys(spec.Databases) {
		if d := spec.Databases[name]; d.Absent {
			p.dropDatabase(name)
		} else {
			p.planDatabase(name, d)
			p.planExtensions(name, d)
		}
	}
	for _, name := range sortedKeys(spec.Roles) {
		switch r, exists := present.roles[name]; {
		case r.Privileged:
			p.problems.add(objectPath("roles", name), "this role is privileged, so only SQL can change it")
		case exists && spec.Roles[name].Absent:
			p.add(objectPath("roles", name), "exists", "", "drop role "+quote(name))
		}
	}
	return p.steps, p.problems
}

func (p *planner) add(path []string, old, new, sql string) *step {
	p.steps = append(p.steps, step{ObjectChange: shard.ObjectChange{Path: path, Old: old, New: new}, sql: sql})
	return &p.steps[len(p.steps)-1]
}

// role returns a role as it is, or as createRole creates it.
func (p *planner) role(name string) presentRole {
	if r, exists := p.present.roles[name]; exists {
		return r
	}
	return presentRole{ConnectionLimit: -1}
}

// checkUsable reports whether a role will exist.
func (p *planner) checkUsable(path []string, name string) bool {
	declared, isDeclared := p.spec.Roles[name]
	_, exists := p.present.roles[name]
	if declared.Absent || !isDeclared && !exists {
		p.problems.add(path, "the role %s will not exist: declare it", quote(name))
		return false
	}
	return true
}

func (p *planner) createRole(name string, _ Role) {
	if _, exists := p.present.roles[name]; !exists {
		p.add(objectPath("roles", name), "", "exists", "create role "+quote(name))
	}
}

func (p *planner) alterRole(name string, want Role) {
	r, alter := p.role(name), "alter role "+quote(name)
	if want.Password != nil {
		path, old := objectPath("roles", name, "password"), ""
		if r.Verifier != "" {
			old = "(another)"
		}
		password, _ := resolvePassword(*want.Password, p.request.Secrets) // fails only for "", which means none
		if password == "" && r.Verifier != "" {
			p.add(path, "(set)", "", alter+" password null")
		} else if password != "" && (!r.Login || !session.MatchesVerifier(password, r.Verifier)) {
			p.add(path, old, *want.Password, alter+" login password ").password = password
		}
	}
	if limit := want.ConnectionLimit; limit != nil && *limit != r.ConnectionLimit {
		p.add(objectPath("roles", name, "connection_limit"), fmt.Sprint(r.ConnectionLimit), fmt.Sprint(*limit),
			fmt.Sprint(alter, " connection limit ", *limit))
	}
	setAttribute := func(attribute string, is bool, wanted *bool) {
		if wanted != nil && *wanted != is {
			keyword := map[bool]string{true: attribute, false: "no" + attribute}[*wanted]
			p.add(objectPath("roles", name, attribute), fmt.Sprint(is), fmt.Sprint(*wanted), alter+" "+keyword)
		}
	}
	setAttribute("createdb", r.CreateDB, want.CreateDB)
	setAttribute("replication", r.Replication, want.Replication)
}

func (p *planner) revoke(name string, want Role) {
	for _, group := range p.role(name).MemberOf {
		if want.MemberOf != nil && !slices.Contains(*want.MemberOf, group) {
			p.add(objectPath("roles", name, "member_of"), group, "", "revoke "+quote(group)+" from "+quote(name))
		}
	}
}

func (p *planner) grant(name string, want Role) {
	if want.MemberOf == nil {
		return
	}
	path := objectPath("roles", name, "member_of")
	for _, group := range *want.MemberOf {
		switch {
		case p.role(group).Privileged:
			p.problems.add(path, "a declaration cannot grant the privileged role %s", quote(group))
		case p.checkUsable(path, group) && !slices.Contains(p.role(name).MemberOf, group):
			p.add(path, "", group, "grant "+quote(group)+" to "+quote(name))
		}
	}
}

func (p *planner) planDatabase(name string, want Database) {
	path := objectPath("databases", name)
	if want.Owner != "" && !p.checkUsable(append(slices.Clip(path), "owner"), want.Owner) {
		return
	}
	d, exists := p.present.databases[name]
	switch {
	case !exists:
		sql := "create database " + quote(name)
		if want.Owner != "" {
			sql += " owner " + quote(want.Owner)
		}
		if want.Encoding != "" {
			sql += " template template0 encoding " + quote(want.Encoding)
		}
		p.add(path, "", "exists", sql)
	case d.IsTemplate || !d.Connectable:
		p.problems.add(path, "this database is a template, or refuses connections")
	case want.Encoding != "" && !sameEncoding(want.Encoding, d.Encoding):
		p.problems.add(append(path, "encoding"), "it was fixed as %s when the database was created", d.Encoding)
	case cmp.Or(want.Owner, d.Owner) != d.Owner:
		p.add(append(path, "owner"), d.Owner, want.Owner, "alter database "+quote(name)+" owner to "+quote(want.Owner))
	}
}

func (p *planner) planExtensions(name string, want Database) {
	path := objectPath("databases", name, "extensions")
	d := p.present.databases[name]
	for _, e := range want.Extensions {
		switch exists := slices.Contains(d.Extensions, e.Name); {
		case exists && e.Absent:
			p.add(path, e.Name, "", "drop extension "+quote(e.Name)).database = name
		case !exists && !e.Absent && e.Name == "dblink":
			// dblink refuses a login by the agent's peer rule only after the superuser's session has started, with
			// options that the caller has chosen, such as session_preload_libraries.
			p.problems.add(path, "dblink lets every role make the server load any library on the machine: "+
				"create it with SQL, in a schema that only trusted roles can use")
		case !exists && !e.Absent && d.HasUserCode && !slices.Contains(p.present.trusted, e.Name):
			p.problems.add(path, "the script of %s would run as the superuser, and could call a function that a user "+
				"has created in this database: check those functions, and create the extension with SQL", e.Name)
		case !exists && !e.Absent: // the template of a new database may have it
			sql := "set local search_path = public; create extension if not exists " + quote(e.Name) + " cascade"
			p.add(path, "", e.Name, sql).database = name
		}
	}
}

func (p *planner) dropDatabase(name string) {
	path := objectPath("databases", name)
	switch _, exists := p.present.databases[name]; {
	case !exists:
	case !slices.Contains(p.request.DeleteAllOf, name):
		p.problems.add(path, "this deletes all data of the database: confirm it with --yes-delete-all-of %s", name)
	default:
		p.add(path, "exists", "", "drop database "+quote(name))
	}
}

// sameEncoding ignores what PostgreSQL ignores in the name of an encoding.
func sameEncoding(a, b string) bool {
	plain := strings.NewReplacer("-", "", "_", "").Replace
	return strings.EqualFold(plain(a), plain(b))
}

func quote(name string) string { return pgx.Identifier{name}.Sanitize() }
