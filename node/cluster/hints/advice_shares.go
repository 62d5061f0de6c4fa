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
}
