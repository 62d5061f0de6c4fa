// Package fsm is the state that a cluster of custodians replicates: a pure function
// apply(state, command) -> state, result.
//
// It has no clock, disk, network, device, randomness or logger. Times and IDs are in the
// commands. Side effects (deleting from a device, sending a share) follow from committed
// state: the node concerned does them, and [Result.Changes] tells it which rows to look at.
//
// Start with [New]. Every member feeds the same commands in the same order to
// [Machine.Apply] and has the same [Machine.Digest] after each. [Machine.State] gives
// a cheap, consistent [View] to read. [Encode] makes a command, [Stamp] gives it the
// leader's time, and [Validate] says beforehand what Apply would answer.
//
//	machine := fsm.New()
//	command, err := fsm.Encode(fsm.Command{Header: header, Body: &fsm.KeyLabels{Name: "tables"}})
//	command, err = fsm.Stamp(command, now)
//	result := machine.Apply(index, command) // result.Fatal: stop the node
//
// Guaranteed: a repeated request changes nothing. Time never runs backwards, except
// at a [Recover]. Every build skips an entry that is not a command at the cluster's
// command version, and a build that does not read that version stops. Nothing in a
// command or in the state can hold a private key, a share, a PIN or the DKEK.
//
// Not guaranteed: that a member told the truth. The proposing member says who asked.
// What makes shares move is therefore signed end to end by the node or operator
// concerned, and every node that gives a share checks those signatures against its
// own pins ([VerifyOperatorChange], [VerifyApprovals]).
//
// Compatibility: later versions keep what testdata/api.txt lists of this package, which is
// what programs reach through the API of a node. The rest is for the parts of a node, and may
// change.
package fsm
