// Package datadir deletes the data of a copy if it is proven to be redundant, and keeps all other data for an operator.
//
// What an agent remembers about a copy may not describe the directory that is on the disk: a volume can be mounted
// late, or return to a snapshot. So an agent deletes data only through a [Dir], which decides from the [Label] in the
// directory itself. Its decision is one rename, so a crash cannot interrupt it:
//
//	data  ->  data.cairn-old        the data is redundant; the directory is scratch from now on
//	data  ->  data.cairn-kept-TIME  anything else; only an operator deletes it
//
// Both names are beside the directory to which symbolic links lead, and so on its volume.
//
// Temporary files belong in a directory from [MakeScratch], which [RemoveScratch] deletes without a proof.
package datadir
