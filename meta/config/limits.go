package config

// Limits, sizes and intervals, each with its reason.
const (
	// MaxDocumentBytes limits the size of a document's text, and the size of its schema. They are stored together in
	// one record in `sys`.
	MaxDocumentBytes = 256 << 10
	// maxExpansion limits how much larger than MaxDocumentBytes YAML aliases may make a document.
	maxExpansion = 4
	// maxDepth limits the nesting of a document. Real settings nest far less, and decoders allow far more.
	maxDepth = 64
	// VersionsKept is the number of versions in the history of a document. Older ones are kept only while nodes may
	// need them.
	VersionsKept = 100
	// MaxDocuments limits the documents of a cluster. Every heartbeat mentions each of them.
	MaxDocuments = 64
	// maxCauses limits the number of schema violations that one error message lists.
	maxCauses = 5
)
