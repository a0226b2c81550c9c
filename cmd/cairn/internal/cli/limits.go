package cli

import "time"

// StatusTimeout limits a status request. The node itself waits up to 2 s for the others.
const StatusTimeout = 10 * time.Second

// ChangeTimeout is the timeout of commands that change the cluster, but do not wait for an operation.
const ChangeTimeout = 30 * time.Second

// WaitTimeout limits the wait for an operation. Decommissioning a large node takes hours.
const WaitTimeout = 30 * 24 * time.Hour

// DirectoryTimeout limits the request for the names, which any node answers from memory.
const DirectoryTimeout = 2 * time.Second
