package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var requestAdvice = table{
	cause.LimitReached:    "see docs/reference/all-limits.md for what to do at this limit",
	cause.MixedVersions:   "upgrade every node to the same version",
	cause.ApprovalNotOpen: "send the same request again to start the approval process",
	cause.NoCallerKey:     "specify your key with NODECTL_KEY or --key",
	cause.Forbidden:       "ask an operator to grant you the permission, or use an operator's key",
	cause.RequestTooLarge: "send less data in each request",
	cause.Unchanged:       "nothing needs to be done",
	cause.RateLimited: "try again later; an operator can view the limits with nodectl client list, " +
		"and change them with nodectl client limit",
	cause.TimedOut: "the outcome is unknown: check what happened before you repeat the command",
	cause.Sealed:   "run nodectl seal enter (for a PIN, nodectl device enter pin) on that node, then try again",
	cause.NoQuorum: "bring enough nodes back online to form a quorum, then try again",
	cause.Stale:    "the node has had no quorum for too long: bring the other nodes back online, then try again",
	cause.NoDKEK: "the operators must run nodectl cluster setup; " +
		"to use keys from a backup or a card, they add --from or --at",
	cause.WrongPIN:     "before you try again, run nodectl device info to see how many PIN tries are left",
	cause.PINBlocked:   "run nodectl device pin unblock on that node",
	cause.DeviceFailed: "run nodectl device info --node NODE, or nodectl device doctor as root on that node",
	cause.DecryptionFailed: "check that the ciphertext is intact, and that the key, its version (NAME@2) and --aad " +
		"are those used to encrypt it",
	cause.Internal: "see the node's log",
}
