package declare

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/session"
)

// catalog has the roles and databases that exist, by name.
type catalog struct {
	roles     map[string]presentRole
	databases map[string]presentDatabase
	trusted   []string // the extensions that PostgreSQL lets the owner of a database create
}

type presentRole struct {
	Name, Verifier                           string
	Login, CreateDB, Replication, Privileged bool
	ConnectionLimit                          int32
	MemberOf                                 []string // sorted
}

type presentDatabase struct {
	Name, Owner, Encoding   string
	IsTemplate, Connectable bool

	// These fields are set only for the databases that readCatalog was asked for.
	Extensions  []string `db:"-"` // sorted
	HasUserCode bool     `db:"-"` // it has a function or an operator that does not belong to a superuser
}

// newCatalog returns what a specification can rely on in a database that does not exist yet. It assumes that each role
// with the prefix of the predefined ones exists.
func newCatalog(spec Spec, superuser string) catalog {
	c := catalog{roles: map[string]presentRole{superuser: {Privileged: true}}}
	for _, r := range spec.Roles {
		for _, group := range *cmp.Or(r.MemberOf, new([]string)) {
			if strings.HasPrefix(group, "pg_") {
				c.roles[group] = presentRole{}
			}
		}
	}
	return c
}

// readCatalog reads all roles and databases, and the extensions of the wanted databases.
func readCatalog(ctx context.Context, s *sessions, wanted func(database string) bool) (catalog, error) {
	c := catalog{roles: map[string]presentRole{}, databases: map[string]presentDatabase{}}
	// A member of a role can become that role. Before PostgreSQL 16, CREATEROLE can grant itself the server's roles.
	roles, err := session.QueryAll[presentRole](ctx, s.main, `
		select rolname::text, coalesce(rolpassword, ''), rolcanlogin, rolcreatedb, rolreplication,
		       exists (select from pg_authid p where (p.rolsuper or p.rolcreaterole or p.rolname = any($1))
		               and pg_has_role(r.oid, p.oid, 'member')),
		       rolconnlimit,
		       array(select distinct pg_get_userbyid(roleid)::text collate "C" from pg_auth_members
		             where member = r.oid order by 1)
		from pg_authid r`, serverRoles)
	if err != nil {
		return c, err
	}
	for _, r := range roles {
		c.roles[r.Name] = r
	}
	err = s.main.QueryRow(ctx, `
		select array(select name::text from pg_available_extension_versions group by name
		             having bool_and(trusted and requires is null))`).Scan(&c.trusted)
	if err != nil {
		return c, err
	}
	databases, err := session.QueryAll[presentDatabase](ctx, s.main, `
		select datname::text, pg_get_userbyid(datdba)::text, pg_encoding_to_char(encoding)::text, datistemplate,
		       datallowconn and datconnlimit <> -2
		from pg_database`)
	if err != nil {
		return c, err
	}
	for _, d := range databases {
		if d.Connectable && wanted(d.Name) {
			err := s.in(ctx, d.Name, func(conn *pgx.Conn) error {
				return conn.QueryRow(ctx, `
					select array(select extname::text from pg_extension order by extname), exists (
					    select from pg_authid where not rolsuper
					    and oid in (select proowner from pg_proc union select oprowner from pg_operator))`,
				).Scan(&d.Extensions, &d.HasUserCode)
			})
			if err != nil {
				return c, err
			}
		}
		c.databases[d.Name] = d
	}
	return c, nil
}

// export returns all that a declaration can say about a catalog. A password is exported as the secret that matches it.
func (c catalog) export(secrets map[string]string) Spec {
	spec := Spec{Roles: map[string]Role{}, Databases: map[string]Database{}}
	for name, r := range c.roles {
		if !r.Privileged && !strings.HasPrefix(name, "pg_") && isName(name) {
			spec.Roles[name] = r.export(secrets)
		}
	}
	for name, d := range c.databases {
		declared := Database{Owner: d.Owner, Encoding: d.Encoding}
		if name == "postgres" {
			declared = Database{}
		}
		for _, extension := range d.Extensions {
			if extension != "plpgsql" && plainName.MatchString(extension) { // every database starts with plpgsql
				declared.Extensions = append(declared.Extensions, Extension{Name: extension})
			}
		}
		if !d.IsTemplate && d.Connectable && isName(name) && (name != "postgres" || len(declared.Extensions) > 0) {
			spec.Databases[name] = declared
		}
	}
	return spec
}

func (r presentRole) export(secrets map[string]string) (declared Role) {
	candidates := sortedKeys(secrets)
	if i := slices.Index(candidates, r.Name); i > 0 { // each comparison takes a millisecond
		candidates[0], candidates[i] = candidates[i], candidates[0]
	}
	for _, name := range candidates {
		if r.Login && session.MatchesVerifier(secrets[name], r.Verifier) {
			declared.Password = new("${secret:" + name + "}")
			break
		}
	}
	if len(r.MemberOf) > 0 {
		declared.MemberOf = &r.MemberOf
	}
	if r.ConnectionLimit >= 0 {
		declared.ConnectionLimit = &r.ConnectionLimit
	}
	if r.CreateDB {
		declared.CreateDB = &r.CreateDB
	}
	if r.Replication {
		declared.Replication = &r.Replication
	}
	return declared
}
