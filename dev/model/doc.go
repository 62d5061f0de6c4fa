// Package model is a small model checker for the protocols that deal, prove, store, erase and
// release shares of the DKEK (device key encryption key). It contains abstract models of those
// protocols and an exhaustive search of their reachable states. node/internal/ceremony/DESIGN.md
// describes the implementation and its reasons.
//
//   - [Ceremonies] models creates, reshares, drills, provisions, removals, losses, restarts,
//     recoveries and restores under an honest Raft leader.
//   - [LyingLeader] models a malicious leader that shows each node a different state.
//   - [Authority] models the checks that a holder performs before it releases its share.
//   - [Rekey] and [LyingRekey] model the replacement of the DKEK.
//   - [Plan] models what approvers sign while they follow a plan.
//
// The models define these properties:
//
//   - Durability: only lost machines and damaged files can leave too few current shares to provision a
//     device. Under a malicious leader, the honest nodes retain enough shares of one sharing.
//   - Secrecy: a host that has proven its new share retains no other holder's share. If current shares
//     were released to a host that never reported the outcome, a reshare is due.
//   - Authority: a holder releases its share only with enough approvals from the operators that it has
//     pinned, and never after a denial that it can see.
//   - Progress: an approved ceremony finishes as long as every node that it needs is available.
//   - Plans: an approver signs a ceremony only if it matches the terms of its step, and an honest member
//     has shown the preceding steps as complete.
//
// Start with [Search], which returns a shortest counterexample for each violated property:
//
//	found := model.Search(&model.Ceremonies{Nodes: 4, Holders: 3, Sharings: 1, Losses: 1}, 1_000_000)
//	fmt.Println(found.States, found.Complete, found.Broken)
//
// A step represents an event such as a committed command, a file write or erasure, or a process
// exit. Tests can therefore use Next to validate a trace of a real cluster's log and data
// directories, inserting the steps that cannot be observed ([Action.Observable]). The tests of
// package fsm compare the state machine with [Ceremonies]. A [Fault] disables one protocol rule,
// and the tests check that each fault causes a violation.
//
// The tests list the configurations that are searched, with up to five nodes. `make test-all` runs the
// searches that take seconds, and `make model` runs the rest too.
//
// The models omit incorrectly split shares, a second compromised node, exports, escrows, a host
// program's log, the effects of clocks other than expiry, and events between a check and the action
// that depends on it. Unlike the models, the software does not remember which members are offline,
// so a reshare can leave no spare share; see docs/design/threats.md.
package model
