package hook

// maxPending limits the waiting events. It covers several failovers during one run that hangs. With a longer queue, the
// command would only learn of the present state later.
const maxPending = 8
