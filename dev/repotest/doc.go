// Package repotest contains only tests, which check the repository as a whole: the import graph, the public API,
// compatibility with releases, the module files, the mutants, the test tiers, and the manual's links, limits and
// quoted code.
package repotest
