package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var protectionAdvice = table{
	cause.OneApproval:     "Once there are three operators, run nodectl operator policy --approvals 2",
	cause.NoDualControl:   "To turn it on, run nodectl operator policy --dual-control",
	cause.FewApprovals:    "run nodectl operator policy --approvals %d",
	cause.NoSpareOperator: "Add a spare operator with nodectl operator add FILE.pub",
	cause.AuditOptional:   "to prevent that, run nodectl operator policy --require-audit",
	cause.ApproverLapsed:  "To renew one, run nodectl client set NAME --valid-for DURATION",
	cause.ClientApproverGone: "Add the others again with their original keys: run nodectl client add --role approver, " +
		"or nodectl operator add",
	cause.OperatorApproverGone: "Add the others again with their original keys: run nodectl operator add",
	cause.NoRequester:          "Add an operator to make the requests: run nodectl operator add",
	cause.MoreRules:            "nodectl key rule list",
	cause.NoSpareApprover:      "To add approvers, run nodectl key rule set",
	cause.RuleAbovePolicy:      "To prevent that, run nodectl operator policy --approvals %d",
	cause.RuleTooStrict:        "set the rule with --approvals %d, or first run nodectl operator policy --approvals %d",
	cause.RuleNeedsOperators: "set the rule with --approvals %d, or first add %s with nodectl operator add, " +
		"and run nodectl operator policy --approvals %d",
	cause.PlanStopped: "before you follow other advice, ask the plan's author to run the same command again, " +
		"or run nodectl ceremony deny ID",

	cause.NewDKEKUntested: "run nodectl dkek drill --node NODE",
	cause.RewrapDue:       "To continue, run nodectl cluster change --rekey",
	cause.FormerDKEKHeld: "When you no longer need any backup from before the rewrap, " +
		"run nodectl cluster change --retire",
	cause.RefillDue:         "nodectl cluster change --rekey",
	cause.RefillOutage:      "nodectl cluster change --rekey --accept-outage",
	cause.DeviceBroken:      "repair or replace it (nodectl device info --node %s)",
	cause.RefillMemberDown:  "bring each back online, or remove it (nodectl cluster remove NODE)",
	cause.RefillDeviceBlank: "provision it first (nodectl device replace --node %s --reason \"rekey\")",
	cause.RefilledDeviceDown: "bring it back, replace the device (nodectl device replace --node %s), " +
		"or remove the member (nodectl cluster remove %[1]s)",
	cause.KeysNotLoaded:       "run nodectl device info --node %s",
	cause.RefillLosesKeys:     "To erase the device anyway, run nodectl device wipe --node %s --accept-loss",
	cause.RemovalBeforeRewrap: "rewrap the keys first (nodectl cluster change --rekey)",
	cause.EscrowDue:           "pass each person's .person file to nodectl cluster change --rekey",
	cause.NoBackupBeforeRekey: "run nodectl cluster backup",
	cause.OnlyFormerFiles:     "run nodectl dkek escrow first",
	cause.BackupNeeded:        "make a backup now (nodectl cluster backup)",
	cause.BackupNeedsRewrap:   "rewrap the keys (nodectl cluster change --rekey), then make a backup",
	cause.DKEKMayBeStolen: "If the current DKEK was stolen, record that instead, " +
		"with nodectl device retire SERIAL --lost --kcv %s --reason TEXT (SERIAL may be any name for the stolen copy)",
	cause.FetcherBehind: "run nodectl cluster backup fetch --once for each fetcher, " +
		"and remove any that is gone with nodectl client remove",

	cause.SharesOutdated:   "nodectl cluster change --reshare",
	cause.DrillHoldersDown: "Start them, or reshare among other nodes (nodectl cluster change --reshare --holder NODE)",
	cause.DrillDueAtNode:   "plug in the spare at %s, and run nodectl dkek drill --node %[1]s",
	cause.DrillDueAtNodes:  "plug in the spare at %s in turn, and run nodectl dkek drill --node NODE",
	cause.TooFewHoldersLeft: "bring the other share holders back online, " +
		"or first distribute shares to other nodes (nodectl cluster change --holder NODE)",
	cause.ShareToRevoke: "to revoke a share, replace the DKEK with nodectl cluster change --rekey " +
		"(docs/tasks/rekey.md); the old escrow files will still decrypt the keys in old backups",
	cause.RecoverByShares: "to provision a blank device from the nodes' shares, " +
		"run nodectl device replace --node NODE --reason TEXT",
	cause.RecoverByReshare: "create new shares from the escrow or share files of the current DKEK with " +
		"nodectl cluster change --escrow FILE or --at NODE=COUNT",
	cause.RecoverNewKeys: "restore a new cluster from the files of the new DKEK %v and a backup made now " +
		"(nodectl cluster restore --new-cluster), which restores only the %s under that DKEK",
	cause.RecoverOldKeys: "restore a new cluster from both (nodectl cluster restore --new-cluster, " +
		"docs/repair/restore.md)",
	cause.NoEscrow:      "To distribute shares to people, run nodectl dkek escrow (docs/tasks/escrow.md)",
	cause.BackupOverdue: "run nodectl cluster backup, and set backup-dir for scheduled backups",
	cause.FetcherOverdue: "keep nodectl cluster backup fetch running on another machine " +
		"(docs/tasks/backups.md#fetch-backups-to-another-site), " +
		"or remove a fetcher that you no longer use with nodectl client remove NAME",
	cause.QuarantineAtRisk: "adopt or delete those keys first (nodectl device quarantine --node NODE)",

	cause.JoinerWeaker:      "repeat nodectl node setup on %s with --settings-from and a member's config.yaml",
	cause.JoinerHasSoftware: "to use a card, run nodectl device enroll --blank there, and repeat node setup",
	cause.RestoredWeaker: "edit each node's configuration, restart the node, " +
		"and repeat nodectl node setup unless it has joined",
	cause.JoinerRestarts: "run nodectl node setup again on %s, unless it has joined by then",
	cause.JoinerAttended: "to change that, repeat nodectl node setup there with --seal-source file:PATH",
}
