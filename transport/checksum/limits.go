package checksum

// maxRecordBytes limits a record. It is the size of gRPC's buffers, so that a record fits into one read.
const maxRecordBytes = 32 << 10
