// Package fsm implements the replicated state machine of a cluster: its members, operators, clients,
// wrapped keys and ceremonies, and the commands that change them. It is for the components of a node.
// Other programs need only the types that packages such as node and operator accept or return. The part of
// its API that the module's testdata/api.txt lists is stable, and the rest may change.
//
// Every node applies the same commands in the same order, and must arrive at the same state.
// Applying a command is therefore a pure function of the state and the command. It uses no clock,
// disk, network, device or randomness: times and IDs are part of the command. The package does not
// depend on Raft; package node connects it to a log. Side effects, such as deleting a key from a
// device or sending a share, are carried out by the node concerned after it has seen the committed
// state. [Result.Changes] tells the node which rows have changed.
//
// Start with [Machine], which applies commands, and [View], which is an immutable state that is
// cheap to obtain and to read. A command passes through these steps (errors are omitted):
//
//	// The proposing node encodes the command.
//	encoded, err := fsm.Encode(fsm.Command{Header: header, Body: &fsm.KeyLabels{Name: "db"}})
//
//	// The leader adds its time, and appends the command to the log if the state would accept it.
//	encoded, err = fsm.Stamp(encoded, time.Now())
//	command, err := fsm.Decode(encoded)
//	err = fsm.Validate(machine.State(), command)
//
//	// Every node applies the committed entry, and must stop if result.Fatal is set.
//	result := machine.Apply(index, encoded)
//
// The package maintains these invariants:
//
//   - Nodes that have applied the same commands have the same [View.Digest].
//   - A retry of a request changes nothing and returns the first result, provided that the result
//     was recorded and is among the latest [MaxRetainedRequests].
//   - The log time ([View.Time]) never decreases, except at a [Recover] or a [TimeReset].
//   - Every build skips a log entry that is not a valid command at the cluster's command version.
//     A build that does not support that version stops.
//   - No field of a command or row holds an unencrypted private key, share, PIN or DKEK (device key
//     encryption key).
//
// The state cannot verify that a member tells the truth. In particular, it relies on the proposing
// member to name the requester. Everything that causes a share to be sent is therefore signed by
// the node or operator concerned, and the holder of the share verifies those signatures against
// the operators that it has pinned on its own disk. See [VerifyOperatorChange] and
// [VerifyApprovals].
//
// # Commands and transactions
//
// A [Command] consists of a [Header] and a [Body]. Each [Kind] of command has its own body type,
// such as [KeyCreate], whose apply method contains the logic of the command. That method receives a
// transaction, t *txn, which embeds a private copy of the View. The method checks the requester's
// permissions and the preconditions, and then writes with t.putRow and t.removeRow. The rows that it
// reads through t include its own writes. t.now is the log time of the command, and t.logIndex is
// its position in the log. If the command is accepted, the transaction becomes the next View.
// Otherwise it is discarded, so apply never has to undo a write.
//
// # Rows and tables
//
// The state is a set of tables (see [Table]). Each table holds rows of one struct type, such as
// [Key] or [Member], sorted by a primary key. Some tables also have a unique secondary key. Views
// share their rows, so a row is never modified: a command copies it, changes the copy and writes
// that. Timestamps in commands and rows are Unix milliseconds.
//
// Commands, rows and signed statements are encoded as CBOR maps with numbered fields. Those numbers
// never change once they are released. FORMAT.md lists them.
//
// # Command versions
//
// During an upgrade, members run different releases, and a new release also replays entries that an
// old one wrote. The cluster therefore has a command version, which determines the kinds and fields
// that its log may contain, and their effect. A [VersionRaise] increases it once every member
// supports the next version. A constant whose name ends in Since, such as [rekeySince], is the
// first command version that has a feature or a change of behaviour. Code compares the constant
// with t.clusterVersion(), and preserves the old behaviour below it.
//
// # Refusals
//
// A command that is not accepted is refused with an [*Error], which is created by the function
// refuse. A refusal is a regular result of the state machine, and is normally recorded so that a
// retry receives it too. The recorded [Code] is part of the state's digest, so it must be the same on
// every node. It depends on which check fails first. The order of a command's checks must therefore
// not change within a command version.
//
// The recorded message is in no digest, and may be reworded. There are two exceptions: the parts that
// come from package phrase, and the refusals of Client.narrowedTo and Client.intersectedWith, which a
// restore copies into its plan and its audit records. A message names no command. If the user can do
// something about a refusal, add a cause with [Error.WithCause].
//
// Most internal functions return *Error instead of error. An exported function that returns error
// tests such a result for nil first, because a nil *Error would become a non-nil error.
//
// # Files
//
// The first word of a file's name is its subject. These files form the machinery:
//
//   - machine: applying commands, transactions, retries, digests and the replay for a recovery
//   - command: the header, kinds, encoding, validation and authorisation of commands
//   - table: the storage of rows in B+trees, and indexes, counts and quotas
//   - view: the accessors that read the state
//   - snapshot: writing and reading the whole state
//   - signature: signed statements
//   - errors, limits: refusals, and limits on sizes, counts and durations
//   - deprecated: released names that have been replaced
//
// The other files define the rows and commands of one subject each:
//
//   - cluster: the cluster's own row, its policy and its command version
//   - member: members, their addresses and join tokens
//   - device: devices that were lost or have left the cluster, and signed device commands
//   - operator: the set of operators, their approvals, and dual control
//   - client: clients, their authentication, permissions and limits
//   - key: keys and their versions, from creation or import to destruction
//   - rule: the approval rules of keys
//   - ceremony: ceremony requests, and their approval, denial and completion
//   - sharing: dealing, releasing and proving shares of the DKEK
//   - rekey: replacing the DKEK and rewrapping the keys
//   - audit: the hash chain of audit records
//   - backup: backup files
//   - recovery: recovering, restoring and rebuilding a cluster
//   - merge: combining several states of a cluster for a restore
//   - inheritance: the records that a rebuilt cluster takes over from the previous one
//   - history: removed operators and members, and past escrows and exports
//
// DESIGN.md explains the design decisions and their costs.
package fsm
