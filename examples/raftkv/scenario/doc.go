// Package scenario takes 48 shards of raftkv through growth, faults and both recoveries. It has only a test, which runs
// real processes in network namespaces, and so needs Linux and root: make test-servers SUITE=raftkv.
//
// Porcupine checks the history of the clients. Meanwhile the test compares the verdict of cairn status with the members
// that the databases themselves report.
package scenario
