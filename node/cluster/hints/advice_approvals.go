package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var approvalAdvice = table{
	cause.ApprovalAndShare: "run nodectl approve %.16s --send-share",
	cause.ApprovalMemberGone: "confirm the membership change with the other operators, " +
		"then run nodectl cluster refresh and try again",
	cause.ApprovalNeeded:   "run nodectl approve %s",
	cause.ApprovalsMissing: "%d of %d approvals; ask other operators to run nodectl approve %s",
	cause.CeremonyMustEnd:  "run nodectl ceremony deny %s, then run this command again",
	cause.CeremonyHasEnded: "run nodectl ceremony list to see the open ceremonies",
	cause.CeremonyLeftOpen: "inspect the ceremony with nodectl ceremony show %s; if it is not what you requested, " +
		"run nodectl ceremony deny %[1]s",
	cause.CeremonyNeedsReview: "review it with nodectl approve %s",
	cause.CeremonyNotFollowed: "the ceremony continues in the cluster; run nodectl ceremony show %s",
	cause.CeremonyNotOpened:   "see nodectl device list and nodectl dkek status",
	cause.CeremonyNotRequested: "inspect the ceremony with nodectl ceremony show %s and try again; " +
		"if the next one also differs from your request, alert the other operators",
	cause.CeremonyOfInterest: "see nodectl ceremony show %s",
	cause.CeremonyUnwanted:   "run nodectl ceremony deny %s",
	cause.NodeNotInCeremony:  "run nodectl ceremony show %s to see which nodes take part",
	cause.OtherCeremonyOpen: "finish that ceremony first (see nodectl ceremony show %[1]s), " +
		"or cancel it with nodectl ceremony deny %[1]s",
	cause.FaultUnlocated:    "run nodectl cluster diagnose to find the cause",
	cause.SlotMayBeLastCopy: "see nodectl device quarantine",
}
