package declare

// maxNameBytes is the length after which PostgreSQL silently truncates an identifier.
const maxNameBytes = 63
