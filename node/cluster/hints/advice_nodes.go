package hints

import "github.com/keycustodian/keycustodian/internal/cause"

// replaceEmptied is part of several entries.
const replaceEmptied = "if its data directory was emptied and cannot be restored, run nodectl node replace %s " +
	"(docs/repair/repair-node.md)"

var nodeAdvice = table{
	cause.NodeEmptied: replaceEmptied,
	cause.MembersMayBeDown: "if the backup has a low command version, all members must be running first: " +
		"see nodectl cluster status",
	cause.NodeDiverged: "import its backup with nodectl key import-backup, remove the node if it is a member, " +
		"and run nodectl device retire %s --wiped (or --kept) --reason TEXT",
	cause.PreviousStateUnsaved: "run nodectl cluster restore before this node is restarted",
	cause.HostStateForeign: "keep all data directories, which hold the DKEK shares; " +
		"restore the host program from a backup of this node's cluster, restart it, " +
		"and run nodectl cluster restore (docs/repair/restore.md)",
	cause.ClusterTimeAhead: "run nodectl cluster reset-time",
	cause.MembersOutdated: "start them with this build, or remove those that are gone with nodectl cluster remove. " +
		"Then run nodectl cluster upgrade",
	cause.MembersBelowFloor: "start them with this build, or remove those that are gone with nodectl cluster remove. " +
		"The cluster then reaches that version by itself, without nodectl cluster upgrade",
	cause.LogUnusable: "If the other nodes have a quorum, replace this node with nodectl node replace; " +
		"otherwise run nodectl cluster restore. Keep its data directory, which may hold a share of the DKEK",
	cause.OtherNodeAtAddress: "a node with a different node key responds at this member's address; " +
		replaceEmptied + "; for other causes see nodectl cluster diagnose",
	cause.NodeReplaced:     "the node was replaced by %s: run nodectl cluster remove %s",
	cause.FileStillDamaged: "run nodectl cluster diagnose after starting the node",
	cause.MemberExists:     "to replace that member, first remove it permanently with nodectl cluster remove %v",
	cause.RemovesLastCopy: "to remove the node and lose those keys, run nodectl cluster remove %[1]s --accept-loss. " +
		"If the node was stolen, run nodectl node replace %[1]s --stolen",
	cause.LossNeedsUpgrade: "under dual control, --accept-loss requires command version %d, " +
		"and a dead member prevents nodectl cluster upgrade: turn dual control off for this removal, " +
		"and on again afterwards",
	cause.RemovalHasLoss: "to remove the node anyway, run nodectl cluster remove %s --accept-loss",
	cause.RemovalLosesQuorum: "bring those members back. If they are lost, " +
		"remove them first with nodectl cluster remove",
	cause.HostStateOmitted: "run nodectl cluster backup extract on the program's backup, " +
		"and start the restore again with --trust FILE",
	cause.KnownClientsLost:      "After any restore, check nodectl client list for clients that you had removed",
	cause.SetupOperatorsUnknown: "run nodectl node setup again with the current cluster file",
	cause.NodeWasRemoved: "To join as a new node, stop it, move its data directory away, " +
		"and start it with an empty data directory. Then add it with nodectl cluster change --add",
	cause.RestoreAbandoned: "to keep their state, replace this node (nodectl node replace); to restore anyway, " +
		"stop them and create a new plan on this node",
	cause.SealIsPrompted:    "enter the seal secret with nodectl seal enter",
	cause.PINIsPrompted:     "enter the PIN with nodectl device enter pin",
	cause.StartsSealed:      "run nodectl seal enter (for a PIN, nodectl device enter pin) on this node",
	cause.SealSecretDiffers: "to change the seal secret, run nodectl device reseal",
	cause.ResealUnfinished: "repeat nodectl device reseal with the same two secrets, " +
		"then check a copy of the new secret",
}
