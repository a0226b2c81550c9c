package shardkv

// OpenOn is like Open, on a given file system.
var OpenOn = open
