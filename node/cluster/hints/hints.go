// Package hints provides the advice that nodes and nodectl show with an error. [Wrap] attaches a hint to an error, and
// [Default] returns the fallback hint for an error code. Its API may change in any release.
package hints

import "github.com/keycustodian/keycustodian/node/api"

// Default returns the hint for an error that has no more specific one, or "" if no advice suits every error
// with that code.
func Default(code api.Code) string { return byCode[code] }

// RestoreLaterBackup is the hint for embedded nodes whose host program was restored from a backup that predates
// their cluster.
const RestoreLaterBackup = "restore the host program from a backup that was made after the set-up, " +
	"then run nodectl cluster restore. " +
	"Keep the nodes' data directories and devices, because a new cluster cannot decrypt data encrypted with " +
	"the current keys. If there is no such backup and you accept the loss of all keys, stop all members, " +
	"move those directories away, and create a new cluster with blank devices"

// KeepDataDir follows any advice to start with an empty data directory. The same error can occur on every node, and
// deleting all the directories would destroy the DKEK.
const KeepDataDir = " (keep the old directory, which may hold a share of the DKEK)"

// Rejoin is the last resort for a node whose own files are unusable.
const Rejoin = "remove this node (nodectl cluster remove), but only if the other nodes are working and have " +
	"enough DKEK shares, and join again with an empty data directory" + KeepDataDir

// SocketCommand returns the start of a nodectl command that connects to a node's local socket. For an embedded node,
// the path is a placeholder, because the host program chooses it.
func SocketCommand(embedded bool) string {
	if embedded {
		return "nodectl --addr unix:SOCKET"
	}
	return "nodectl --addr unix:/run/keycustodian/socket"
}

// FinishRebuild is the hint for a cluster in which an earlier release has left a rebuild unfinished.
const FinishRebuild = "restore the rebuild's backup onto blank nodes with nodectl cluster restore; or run nodectl " +
	"apply --skip-new-keys and nodectl key import-backup, and then nodectl operator policy --end-rebuild --copies N"

// FinishSetup is the hint for a cluster that has no DKEK yet.
const FinishSetup = "the operators must run nodectl cluster setup; " +
	"to use keys from a backup or a card, they add --from or --at"

// AddNode is the advice for a node that is to join an existing cluster.
const AddNode = "run nodectl node setup there (node prepare for an embedded node), " +
	"and pass its code to nodectl cluster change --add"

// RejoinEmptiedNode returns the hint for a member whose data directory was emptied.
func RejoinEmptiedNode(name string) string {
	return "if its data directory was emptied and cannot be restored, run nodectl node replace " + name +
		" (docs/repair/repair-node.md)"
}

var byCode = map[api.Code]string{
	api.CodeTooMany:         "see docs/reference/all-limits.md for what to do at this limit",
	api.CodeUnknownKind:     "upgrade every node to the same version",
	api.CodeUnapproved:      "send the same request again to start the approval process",
	api.CodeUnauthenticated: "specify your key with NODECTL_KEY or --key",
	api.CodeForbidden:       "ask an operator to grant you the permission, or use an operator's key",
	api.CodeTooLarge:        "send less data in each request",
	api.CodeUnchanged:       "nothing needs to be done",
	api.CodeLimited: "try again later; an operator can view the limits with nodectl client list, " +
		"and change them with nodectl client limit",
	api.CodeTimeout:    "the outcome is unknown: check what happened before you repeat the command",
	api.CodeSealed:     "run nodectl seal enter (for a PIN, nodectl device enter pin) on that node, then try again",
	api.CodeNoQuorum:   "bring enough nodes back online to form a quorum, then try again",
	api.CodeStale:      "the node has had no quorum for too long: bring the other nodes back online, then try again",
	api.CodeNoDKEK:     FinishSetup,
	api.CodeWrongPIN:   "before you try again, run nodectl device info to see how many PIN tries are left",
	api.CodePINBlocked: "run nodectl device pin unblock on that node",
	api.CodeDevice:     "run nodectl device info --node NODE, or nodectl device doctor as root on that node",
	api.CodeDecryption: "check that the ciphertext is intact, and that the key, its version (NAME@2) and --aad " +
		"are those used to encrypt it",
	api.CodeInternal: "see the node's log",
}

// SeeDiagnosis is appended to an error that does not state its cause. nodectl cluster diagnose removes it from the
// errors that it prints.
const SeeDiagnosis = ": nodectl cluster diagnose says why"

// CurveDevice is the advice for a key on a curve that software devices refuse, if no other device can hold it.
const CurveDevice = "use a card or PKCS #11 token that is enrolled for that curve, such as SoftHSM2 " +
	"(docs/tasks/keys.md)"

// WrappedCurveDevice replaces [CurveDevice] if the key is already wrapped. Cards and tokens have different formats,
// and only a software device converts between them.
const WrappedCurveDevice = "use a device of the kind that wrapped the key, enrolled for that curve " +
	"(docs/tasks/keys.md)"
