package hints

import (
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
)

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
	cause.DecryptionFailed: "check that the ciphertext is intact, and that the key, " +
		"its version (NAME@2) and --aad are those used to encrypt it",
	cause.Internal: "see the node's log",

	cause.MayBeCommitted:    "retry with the same " + api.HeaderRequest + " header, so that the change is applied only once",
	cause.SinkFails:         "repair that node's audit sink; the node then resumes by itself",
	cause.Fenced:            "use the nodes of the recovered cluster; " + SecondCluster,
	cause.NodeHeld:          "use another node, or run nodectl cluster restore if none has a quorum",
	cause.NotReady:          "try again in a moment",
	cause.NoCluster:         "to create a cluster, see nodectl cluster setup --help; to add this node to one, " + addNode,
	cause.HasCluster:        "to join another cluster, start the node with an empty data directory" + KeepDataDir,
	cause.StateTooOld:       "bring the other nodes back, then try again",
	cause.HostRestored:      "the operators must run nodectl cluster restore; existing keys can be used in the meantime",
	cause.DeviceNotReported: "nothing was changed: try again in a moment",
	cause.SharesUnreadable:  "run nodectl dkek status to see which nodes have no readable share, and why",
	cause.RekeyInProgress: "nothing was changed: try again when the devices have the new DKEK; " +
		"see nodectl dkek status for progress",
	cause.DeviceBlank: "to load the DKEK into the device, run nodectl device replace --node NODE --reason TEXT",
	cause.ForeignDKEK: "use the device that belongs to this node. If nothing on the connected device is needed, " +
		"you can instead erase and provision it with nodectl device replace --node NODE --reason TEXT",
	cause.NoDeviceForKey:  "no node that responds has a device that can use the key: see nodectl cluster status",
	cause.NodeRemoved:     "connect to a current member of the cluster",
	cause.NodeStopped:     "try again when a node is running",
	cause.HostNotAttached: "fix the program that embeds this node: it must call Replica.Attach after opening its log",
	cause.MmapUnsupported: "stop the node, move its data directory to a local disk (ext4, xfs), " +
		"update the dir setting, and restart",
	cause.DiskFull:      "nothing was changed: free disk space on that node, which then resumes by itself",
	cause.LeaderChanged: "the leader has changed: try again",
	cause.NotAppended:   "nothing was changed: try again",
	cause.SOPINNeeded:   "run nodectl device enter so-pin on that node",
	cause.SOPINLastTry:  "connect another device, then run nodectl device replace --node NODE --reason TEXT",
	cause.PINRejected: "enter the correct PIN, or reset it with the SO-PIN: " +
		"run nodectl device pin unblock on that node",
	cause.PINDerived: "to reset the device to its derived PIN, run nodectl device pin unblock without a PIN source. " +
		"To use your own PIN, save it in a file and add pin-source=file:PATH to the device's URI. " +
		"Then restart the node and run nodectl device pin unblock",
	cause.NoSOPIN: "run nodectl device enter so-pin on that node, then try again",
	cause.NoPIN:   "run nodectl device enter pin on that node, then try again",
	cause.DefaultPIN: "choose another PIN. If the device still has the default, stop the node, " +
		"run nodectl device pin change --device URI (add --so for the SO-PIN), " +
		"update the node's PIN sources, and start the node",
	cause.CiphertextRejected: "the ciphertext was changed, or belongs to another key or additional data, " +
		"or to a version that is not enabled or must be specified (NAME@2)",
	cause.DeviceUnsupported: "run nodectl device info --node NODE to see what a device supports",
	cause.InputTooLarge: "for sign or mac, pass a hash of the data. For encrypt, pass a random data key and encrypt " +
		"the data locally with that key. For an HMAC, choose a hash that is as long as the key",
	cause.DeadlineExceeded: "check whether the request took effect; to retry a change, use the same " +
		api.HeaderRequest + " header",
	cause.Cancelled:          "the node is stopping or the request was cancelled: try again",
	cause.NodeDeviceFailed:   "check the device with nodectl device info --node %s",
	cause.HostDropsResult:    "fix the program that embeds this node and restart it: see Replica in the Go package node",
	cause.HostHasCluster:     "if the cluster still has working nodes, add this one: " + addNode,
	cause.HostRestoredTooFar: "the host program's backup predates this cluster: " + restoreLaterBackup,
	cause.HostRestoredStale:  "the operators must run nodectl cluster restore",
	cause.CatchingUp: "this node is starting or catching up: wait with nodectl cluster status --wait and try again, " +
		"or use another node",
	cause.SoleMemberNoQuorum: "try again in a moment; if that fails, see the log of this node, " +
		"which is the only member",

	cause.UnknownClient:   "see nodectl client list",
	cause.UnknownOperator: "see nodectl operator list",
	cause.UnknownCeremony: "see nodectl ceremony list",
	cause.UnknownMember:   "see nodectl cluster members",
	cause.UnknownHolder: "specify a full name from nodectl dkek status. For a dead member that holds no share, " +
		"just run nodectl cluster remove",
	cause.OperatorsChanged: "check nodectl operator list, then try again",
	cause.Overtaken:        "see nodectl audit",
	cause.SOPINDerived:     "run nodectl device pin unblock without a PIN source: the node derives the SO-PIN itself",
	cause.DerivedPINsWrong: "the device's PINs do not match those derived from the seal secret: stop the node, " +
		"delete the device's file, start the node, then run nodectl device replace --node NODE --reason TEXT " +
		"to restore the keys from the cluster",
	cause.OrderUnsigned:       "use nodectl device wipe or nodectl device quarantine, which sign the order for you",
	cause.SpareFailed:         "plug in the spare at %s, and check it there with nodectl device doctor",
	cause.DKEKWithheld:        "supply it from the escrow, with nodectl approve %s --dir DIR",
	cause.PlanRebuilds:        "upgrade nodectl, and run nodectl cluster restore",
	cause.SetupUnapproved:     "more of the operators passed to nodectl node setup must run nodectl approve",
	cause.NodeNotInPlan:       "create a new plan with the code that nodectl node setup prints on this node",
	cause.SetupOtherCluster:   "check which cluster file was passed to nodectl node setup",
	cause.SetupOtherOperators: "compare the operators passed to nodectl node setup with nodectl operator list",
	cause.HostMayHaveCluster:  "check with nodectl cluster status whether the host program already has a cluster",
	cause.PendingFileDamaged:  "run nodectl cluster refresh to remove it",
}
