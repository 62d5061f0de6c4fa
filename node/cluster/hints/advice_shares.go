package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var shareAdvice = table{
	cause.DKEKExists:        "to replace its shares, run nodectl cluster change --reshare; to replace the DKEK, use --rekey",
	cause.ReshareUnapproved: "run nodectl cluster change --reshare instead",
	cause.RekeyDue:          "run nodectl cluster change --rekey",
	cause.ReshareDue:        "run nodectl cluster change --reshare first",
	cause.HolderNeeded:      "reshare to the other members first (nodectl cluster change --reshare --holder NODE)",
	cause.BackupPredatesRekey: "use a backup from after the rekey; or import this one into a new cluster with share " +
		"files of that DKEK (nodectl key import-backup)",
	cause.RetirementDue:       "run nodectl cluster change --retire --reason TEXT",
	cause.FormerShareUnerased: "bring it back online, remove it, or run nodectl cluster change --retire again",
	cause.SharesUntested:      "run nodectl dkek drill --node %v",
	cause.NewHoldersUnavailable: "bring them back, or reshare without them (nodectl cluster change --reshare " +
		"--holder NODE). To test the current shares, run nodectl dkek drill --in-force",
	cause.HoldersAmbiguous: "specify the holders, or use nodectl cluster change, which keeps the current ones; " +
		"if that member was replaced, run nodectl cluster remove %s",
	cause.FormerHoldersDown: "bring them back. If you cannot, provision the new DKEK instead. " +
		"The device then cannot load the keys until they are rewrapped. To accept that, " +
		"run nodectl device replace --new-dkek --node NODE --reason TEXT",
	cause.EscrowOutdated: "run nodectl dkek escrow, or pass each person's .person file to nodectl cluster change " +
		"--rekey",
	cause.HolderUnavailable: "bring it back, or remove it with nodectl cluster change --remove NODE; " +
		"if it has only lost its share, run nodectl cluster change --reshare",
	cause.RewrapHostsMissing: "specify nodes whose hosts you trust to see both DKEKs and every key: " +
		"add --writer NODE --checker NODE to nodectl cluster change --rekey",
	cause.ReportedFileDamaged: "run nodectl cluster change --reshare, then move %q out of the data directory",
	cause.ShareUnusable:       "run nodectl dkek status",
	cause.DKEKOnlyInMemory:    "run nodectl dkek escrow, and do not restart the node before that",
}
