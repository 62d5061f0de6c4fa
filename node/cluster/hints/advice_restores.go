package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var restoreAdvice = table{
	cause.AccessNotReinstated: "grant the access again with nodectl key enable, key set, client add or client set",
	cause.BackupDKEKExposed:   "after a restore, run nodectl cluster change --rekey",
	cause.BackupMissedByNew: "run nodectl key import-backup with that file, " +
		"and repeat the revocations that its output names",
	cause.ClusterHasLeader: "replace lost nodes with nodectl cluster change; to go back to an older state, " +
		"first run nodectl node hold on each node",
	cause.DeletionsResume: "unless you run nodectl key undelete",
	cause.DeviceNotRestored: "afterwards, check it with nodectl device info --node %s, " +
		"and follow docs/repair/repair-device.md",
	cause.DeviceUnconfirmed: "check the device with nodectl device info --node %s, " +
		"repair it if necessary (docs/repair/repair-device.md), and run the same command again",
	cause.HostKeyMissing: "restore a later backup of the host program; or run nodectl cluster backup extract on this " +
		"one, and add --trust FILE --base FILE; to give up that data, add --accept-loss",
	cause.HostKeyNotEnabled: "afterwards, run nodectl key enable or key undelete",
	cause.HostNotRolledBack: "replace lost nodes with nodectl cluster change; if the host program has no quorum, " +
		"repair that first; to go back to an older state, first restore the host program from its backup",
	cause.HostRestoreCutShort: "add new nodes with nodectl cluster change, after removing any that an unfinished " +
		"restore has listed; if all servers are new, start them again with empty logs and data directories, " +
		"and restore again",
	cause.MajorityLost: "run nodectl cluster restore (docs/repair/restore.md)",
	cause.NewNodeNoScratch: "set its scratch to a spare device or to memory, restart it, " +
		"and repeat nodectl node setup",
	cause.NodeOfOldCluster:     "run nodectl node setup again, with --operator FILE.person in place of --cluster",
	cause.NodesNotHeld:         "hold the nodes with nodectl node hold",
	cause.OldRecoveryPlan:      "run nodectl cluster restore instead",
	cause.OtherRestoreApproved: "cancel that plan with nodectl ceremony deny %.16s, and repeat the command",
	cause.RemovedKeyReturns: "omit that person, or have them create new keys with nodectl person new; " +
		"do the same in nodectl node setup",
	cause.RestoreCutShort: "hold the nodes that have switched with nodectl node hold, " +
		"and restore again with the same node codes",
	cause.RestoreWithoutShares: "do not wipe the devices, and afterwards follow the advice of nodectl cluster status",
	cause.TheftNotRestored: "record the theft with nodectl device retire %s --lost --reason TEXT, and follow " +
		"docs/repair/stolen.md; whatever that member has signed stays in effect, " +
		"unless you go back to an older state (docs/repair/restore.md)",
	cause.VersionsOnlyInFile: "keep %s until you have imported those versions with nodectl key import-backup",
	cause.VersionsQuarantined: "to adopt one, run nodectl device quarantine adopt NAME@VERSION, " +
		"and then nodectl key enable",
}
