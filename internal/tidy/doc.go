// Package tidy checks the rules of the repository as tests: layers of packages, calls that are banned in the
// deterministic core, length of files and functions, wording, and references in documents. Each failure names the fix.
//
// A rule is a function from a tree of files to findings. TestRepository runs it on the repository, and TestRules on
// small trees that violate it, which proves that it finds something.
package tidy
