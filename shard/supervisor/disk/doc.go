// Package disk writes an agent's files durably, and notices a disk that is full or hangs.
//
// [WriteFile], [CopyFile] and [MkdirAll] return when their result would survive a loss of power. [Store] keeps the
// state of a copy in such a file. [CheckSpace] warns of a disk that fills up, and [Watch] tests a disk without ever
// making its caller wait. This package deletes only single files: package datadir deletes directories.
package disk
