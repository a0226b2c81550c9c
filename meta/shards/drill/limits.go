package drill

// maxDetailBytes limits the explanation of a result. It may quote a backup tool, and every status request reads it.
const maxDetailBytes = 1 << 10
