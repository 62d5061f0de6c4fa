package hints

import "github.com/keycustodian/keycustodian/internal/cause"

// Advice that is part of several entries.
const (
	rejoin = "remove this node (nodectl cluster remove), but only if the other nodes are working and have " +
		"enough DKEK shares, and join again with an empty data directory" + KeepDataDir
	addNode = "run nodectl node setup there (node prepare for an embedded node), " +
		"and pass its code to nodectl cluster change --add"
	restoreLaterBackup = "restore the host program from a backup that was made after the set-up, " +
		"then run nodectl cluster restore. " +
		"Keep the nodes' data directories and devices, because a new cluster cannot decrypt data encrypted with " +
		"the current keys. If there is no such backup and you accept the loss of all keys, stop all members, " +
		"move those directories away, and create a new cluster with blank devices"
	retireDevice = "wipe or destroy it, then run nodectl device retire %s --wiped --reason TEXT; " +
		"if somebody else may have it, use --lost"
	retireIfLost = "; if somebody else may have it, run nodectl device retire with --lost"
)

var statusAdvice = table{
	cause.SinkMissing: "set audit-required in that node's configuration and restart it, " +
		"or turn the policy off with nodectl operator policy --require-audit=false",
	cause.HostBackupTooOld: restoreLaterBackup,
	cause.NodeUnusable:     rejoin,
	cause.RebuildUnfinished: "restore the rebuild's backup onto blank nodes with nodectl cluster restore; " +
		"or run nodectl apply --skip-new-keys and nodectl key import-backup, " +
		"and then nodectl operator policy --end-rebuild --copies N",
	cause.NotJoined:      addNode,
	cause.Undiagnosed:    "nodectl cluster diagnose says why",
	cause.SocketRequired: "nodectl --addr unix:%s",

	cause.DeviceLeft:          retireDevice,
	cause.DeviceLeftWithData:  retireDevice + "; to keep it instead, use --kept",
	cause.DeviceMayHoldData:   "save the keys, certificates and data that you need from it (nodectl device objects)",
	cause.DeviceNeededForKeys: "do not wipe it until every key has a working device" + retireIfLost,
	cause.DeviceNeededForDKEK: "do not wipe it until the nodes have enough DKEK shares again" + retireIfLost,
}
