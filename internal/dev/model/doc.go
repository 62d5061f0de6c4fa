// Package model has small models of how shares of the DKEK are dealt, proven, kept,
// erased and given away, and a search through every state that the models can reach.
// Read it together with node/DESIGN.md, which says what the software does and why.
//
// [Ceremonies] has a log that tells the truth, and creates, reshares, drills,
// provisions, removals, losses, restarts, recoveries and restores. [LyingLeader] has
// a leader that shows each node a different state. [Authority] is about what a holder
// checks before its share leaves it. [Rekey] and [LyingRekey] are about a replacement
// of the DKEK, and [Plan] is about what people sign while they follow a plan.
// Each model names its properties. [Search]
// returns a shortest path to a state where one does not hold:
//
//	found := model.Search(&model.Ceremonies{Nodes: 4, Holders: 3, Sharings: 1, Losses: 1}, 1_000_000)
//	fmt.Println(found.States, found.Complete, found.Broken)
//
// A step is a command that is committed, a file that is written or erased, or the end of a
// process. So tests can use Next to follow the log and the data folders of a real cluster,
// with the steps in between that cannot be observed ([Action.Observable]). Tests of package
// fsm check that the state machine does the same as [Ceremonies]. A [Fault] switches off a
// rule, and the tests check for every rule that a property is then violated.
//
// DESIGN.md says what was searched, and docs/design/threats.md what the models leave out. `make test-all` does
// the searches that take seconds, and `make model` the rest too.
package model
