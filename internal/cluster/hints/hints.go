// Package hints provides the advice that nodes and nodectl show with an error. [Wrap] attaches a hint to an error, and
// [Default] returns the fallback hint for an error code.
package hints

import "github.com/keycustodian/keycustodian/node/api"

// Default returns the hint for an error that has no more specific one, or "" if the code is unknown.
func Default(code api.Code) string { return byCode[code] }

// RestoreLaterBackup is the hint for embedded nodes whose host program was restored from a backup that predates
// their cluster.
const RestoreLaterBackup = "restore the program from a backup that was made after cluster init; " +
	"only then does nodectl cluster resume work. " +
	"Keep the custodians' data folders and devices: a new cluster could not decrypt what the present keys have encrypted. " +
	"If there is no such backup, the keys can be given up: stop all members, move those folders aside, and begin a new cluster with blank devices"

// KeepDataDir follows any advice to start with an empty data directory. The same error can occur on every node, and
// deleting all the directories would destroy the DKEK.
const KeepDataDir = " (keep the old folder, which may hold a share of the DKEK)"

// Rejoin is the last resort for a node whose own files are unusable.
const Rejoin = "remove this node (nodectl cluster remove), but only if the others work and have enough shares, " +
	"and join again with an empty data folder" + KeepDataDir

// SocketCommand returns the start of a nodectl command that connects to a node's local socket. For an embedded node,
// the path is a placeholder, because the host program chooses it.
func SocketCommand(embedded bool) string {
	if embedded {
		return "nodectl --addr unix:SOCKET"
	}
	return "nodectl --addr unix:/run/keycustodian/socket"
}

// FinishRebuild is the hint for an operation that is blocked until a rebuild completes.
const FinishRebuild = "to finish the rebuild, the operators repeat nodectl cluster setup --from"

// OrImportDKEK follows the advice to create a DKEK.
const OrImportDKEK = "keys from a backup or a card need their own DKEK instead: nodectl dkek import"

// RejoinEmptiedNode returns the hint for a member whose data directory was emptied. nodectl is the start of a command
// that connects to that node's socket, and must end with a space.
func RejoinEmptiedNode(name, nodectl string) string {
	return "if its data folder was emptied and cannot be put back: nodectl node replace (docs/repair/repair-node.md), " +
		"or by hand: nodectl cluster remove " + name +
		"; then nodectl cluster token, and with that token, on its node: " +
		nodectl + "cluster join; then nodectl dkek reshare, and nodectl device replace --node " + name +
		" --reason TEXT"
}

var byCode = map[api.Code]string{
	api.CodeBadRequest: "correct the request; nothing was changed",
	api.CodeNotFound:   "see what exists with the list command, such as nodectl key list",
	api.CodeExists:     "choose another name, address or key: one that was used before is never used again",
	api.CodeNotAllowed: "the caller's rights, the key's type or usage, or the cluster's policy forbid it: " +
		"an operator sees them with nodectl client list and nodectl key show, and gives rights with nodectl client set",
	api.CodeConflict:        "something changed meanwhile: look at it again, then repeat the command without --request-id",
	api.CodeExpired:         "start again; if it should not have expired yet, look for a wrong clock with nodectl cluster status",
	api.CodeTooMany:         "docs/reference/all-limits.md says what to do at each limit",
	api.CodeWrongState:      "its present state does not allow this: see it with the show or status command",
	api.CodeUnknownKind:     "bring every node to the same version",
	api.CodeUnapproved:      "send the same request again: it then asks for the approvals",
	api.CodeUnauthenticated: "give your key with NODECTL_KEY or --key",
	api.CodeForbidden:       "ask an operator for the right, or use an operator's key",
	api.CodeTooLarge:        "send less at once",
	api.CodeUnchanged:       "nothing needs to be done",
	api.CodeLimited:         "wait; operators see limits with nodectl client list, and change them with nodectl client limit",
	api.CodeTimeout:         "the outcome is unknown: check what happened before you repeat the command",
	api.CodeSealed:          "on that node: nodectl device enter seal (or pin), then try again",
	api.CodeNoQuorum:        "too few nodes answer: bring them back, then try again",
	api.CodeStale:           "the node has been without a majority for too long: bring the others back, then try again",
	api.CodeNoDKEK:          "deal the DKEK first: nodectl dkek create; " + OrImportDKEK,
	api.CodeUnsupported:     "see what a device can do: nodectl device info --node NODE",
	api.CodeWrongPIN:        "see how many tries are left before you try again: nodectl device info",
	api.CodePINBlocked:      "on that node: nodectl device pin unblock",
	api.CodeDevice:          "look at the device: nodectl device info --node NODE",
	api.CodeDecryption:      "the ciphertext was changed, or belongs to another key, version (NAME@2) or --aad",
	api.CodeUnavailable:     "no node that could answer can be reached: see nodectl cluster status",
	api.CodeInternal:        "see the node's log",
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
