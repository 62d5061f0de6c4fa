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
	transferLead = "use the host program to transfer Raft leadership to another member"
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

	cause.BackupMayNotExist: "If that was a program such as curl, " +
		"check its file with nodectl cluster backup inspect. Otherwise run nodectl cluster backup",
	cause.BackupOutdated:  "create a backup now (nodectl cluster backup)",
	cause.DKEKOnDisk:      "To erase it, run nodectl cluster upgrade --escrow DIR --seal-copy DIR as root on that node",
	cause.DevicesUnlisted: "see \"device unlisted\" in nodectl audit",
	cause.OldKeysExposed: "together with an old backup, it exposes the keys in nodectl key list --older. " +
		"Rotate those whose newest version predates the current DKEK, re-encrypt stored data, " +
		"and only then delete the old versions (docs/repair/stolen.md). This warning clears when they are destroyed, " +
		"after the deletion's waiting period",
	cause.ServerLeftHost:    "To remove it now, run nodectl cluster remove %s",
	cause.RecordsLost:       "to see which, run nodectl audit verify on the sink's files",
	cause.ChangesUnanchored: "To verify them, pass --head with the head hash from nodectl audit -o json",
	cause.RestoreDue:        "The operators must run nodectl cluster restore",
	cause.HostLeaderNoNode:  transferLead + "; then add %.63s: " + addNode,
	cause.HostLeaderDown: transferLead + ", or start the node on %.63s. " +
		"If that node is sealed, run nodectl seal enter there",
	cause.MemberSealed:   "on that node, run nodectl seal enter (for a PIN, nodectl device enter pin)",
	cause.MemberReplaced: "run nodectl cluster remove %s",
	cause.ReplacedButRunning: "To keep it as a member instead, give it a new share with " +
		"nodectl cluster change --add %s",
	cause.MemberLocked:    "on that node, run nodectl device enter pin",
	cause.MemberLacksDKEK: "run nodectl device replace --node %s --reason TEXT",
	cause.NodeFileDamaged: "Do not restart it yet. If a file was moved or its permissions were changed, undo that, " +
		"but never use an older copy. Otherwise run nodectl cluster backup, " +
		"and replace the node while it still runs (docs/repair/repair-node.md)",
	cause.DeviceFileDamaged: "Do not restart it yet. If the file was moved or its permissions were changed, " +
		"undo that. Otherwise check the shares with nodectl dkek status, run nodectl cluster backup, " +
		"and have the operators ready. Then stop only this node, move away what is left of the file, start the node, " +
		"and run nodectl device replace --node %s --reason TEXT",
	cause.SettingsFatal:   "Do not restart it until nodectl run --check succeeds on its machine",
	cause.SettingsIgnored: "For advice, run nodectl run --check on its machine",
	cause.DiskFailing:     "Run nodectl cluster backup, and replace the node soon (docs/repair/repair-node.md)",
	cause.MembersUnreachable: "start the members that are down. If their addresses have changed, " +
		"pass one member's new address to this node: nodectl --addr unix:%s cluster reconnect HOST:PORT",
}
