package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var ceremonyAdvice = table{
	cause.CeremonyUnapproved: "the approvers must run nodectl approve %v",
	cause.CeremonyConflicts:  "wait for it to finish, or cancel it (nodectl ceremony deny %v)",
	cause.PlanNotOnNode: "run nodectl ceremony list; after a node restart, " +
		"a plan reappears when its author's command runs",
	cause.WriterIsOtherNode: "run nodectl ceremony show %v to see which nodes write the files",
	cause.ShareFileUnsaved:  "run nodectl dkek export FILE on this node",
	cause.NoImportOpen:      "an operator must first run nodectl cluster setup --at %s",
	cause.NoReshareOpen:     "an operator must first run nodectl cluster change --at %s",
	cause.SharesEntered:     "follow its progress with nodectl ceremony watch %v",
	cause.DrillAlreadyOpen: "approve it (nodectl approve %[1]v), cancel it (nodectl ceremony deny %[1]v), " +
		"or choose another node (--node)",
	cause.EscrowFilesUnsaved: "run nodectl dkek escrow DIR on this node",
	cause.OutageInReason:     "remove [outage accepted] from it, and use nodectl cluster change --rekey --accept-outage",
	cause.NotLostInReason:    "upgrade all nodes and nodectl, run nodectl cluster upgrade, and use --not-lost SERIAL",
	cause.OutageWhileOpen:    "after running nodectl ceremony deny %v",
	cause.ShareFilesAwaited:  "run nodectl dkek enter FILE... on this node",
	cause.DrillNodeDown: "Start that node, or cancel the drill (nodectl ceremony deny %v) and run one at another " +
		"node: nodectl dkek drill --node NODE",
	cause.DrillDue:        "To run one now: nodectl dkek drill",
	cause.DrillCannotOpen: "To run one at another node: nodectl dkek drill --node NODE",
}
