// Package repotest has only tests. They check the source tree as a whole: which package imports which, the published API,
// what was released, the module files, the mutants, the tiers of tests, and the manual: its links, its limits and the code that it quotes.
package repotest
