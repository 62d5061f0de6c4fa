package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var planAdvice = table{
	cause.AuditNotRequired:   "run nodectl operator policy --require-audit, and then this command again",
	cause.AuditPolicyDiffers: "first run nodectl operator policy --require-audit=%t",
	cause.CannotProvision: "fix the problems that nodectl cluster diagnose reports, " +
		"and run the same command again",
	cause.CeremonyNotInPlan: "tell the other operators, and run nodectl ceremony show %.32s; to cancel the plan, " +
		"run nodectl ceremony deny %.16s",
	cause.ClusterHasOtherNodes: "list the members with nodectl cluster members, " +
		"or add one with nodectl cluster change --add",
	cause.DeviceMayHoldDKEK: "wipe or destroy it; if it is a card or token, first save the keys, " +
		"certificates and data that you need (nodectl device objects)",
	cause.DualControlOff: "if you created the cluster that way, run nodectl operator policy --dual-control, " +
		"and then this command again",
	cause.HostServerOmitted:   "run nodectl node prepare there, and add its node code to this command",
	cause.LossUnrecorded:      "resolve the error above, and run nodectl device retire %s --kcv %s --lost --reason %s",
	cause.LostVersionsOmitted: `nodectl key list -o json lists each key's eligible devices as "homes"`,
	cause.MemberNameInexact:   "specify the full name, as listed by nodectl cluster members",
	cause.MemberNotInPlan: "if that member was removed, run nodectl cluster refresh; " +
		"otherwise ask the author for a new plan",
	cause.NewHolderRemoved: "run nodectl cluster change --reshare",
	cause.NewNodeWithoutSink: "set audit-required on the node, restart it, " +
		"and run nodectl node setup again unless it has already joined (docs/tasks/audit.md)",
	cause.NewSharesUnproven: "connect a scratch device to each of those nodes, " +
		"and run nodectl dkek drill --node NODE; " +
		"if you have no spare, first set scratch: memory there, and restart the node",
	cause.NoDeviceToRetire: "run nodectl cluster status to see which devices can be retired. " +
		"If the device is still in use, remove it or its node first. For an unlisted lost device, pass --kcv",
	cause.NodeCodeMissing:  "run nodectl node setup on new machines, and pass their codes",
	cause.NodeCodeOutdated: "run nodectl node setup there to get a new code",
	cause.NodeRejectsOperator: "run nodectl node setup on its host again " +
		"(nodectl node prepare for an embedded node). " +
		"If you use --cluster there, pass a current copy of your cluster file",
	cause.NodeSetupOutdated: "copy your cluster file, which is now up to date, to that node, " +
		"and run nodectl node setup --cluster FILE again",
	cause.NodeSetupsDiffer: "on the machine that is wrong, run nodectl node setup again, " +
		"with the same .person files (--operator) and --approvals as on the others",
	cause.PersonFileMissing: "get each operator's .person file from its owner, " +
		"or run nodectl node setup again without this operator",
	cause.PlanNotFound: "run nodectl ceremony list to check the ID. If the plan is not listed, " +
		"ask its author to run their command again",
	cause.PlanNotReceived: "try nodectl ceremony show with that ID",
	cause.PlanRevivesClient: "cancel the plan. To give the client its access back, " +
		"run nodectl apply FILE --revive %s",
	cause.ReplacedNodeHolds: "run nodectl cluster change --holder NODE for each remaining node",
	cause.ReshareNotStarted: "the old share stays usable until the reshare completes; " +
		"see nodectl ceremony list and nodectl cluster status",
	cause.SamePlanStarted: "join that plan: nodectl approve %.16s",
	cause.SetupPlansDiffer: "compare the node codes, files and flags with %s; " +
		"nodectl dkek check must show the same sharing for all escrow files",
	cause.SimilarPlanRunning: "to review that plan instead of starting a second one, run: nodectl approve %.16s",
	cause.StatusUnreported:   "check later with nodectl cluster status",
	cause.StepDenied: "to request approval again, run nodectl ceremony deny %.16s, " +
		"then run the same command again",
	cause.StepOpenedElsewhere: "run nodectl approve %.32s or nodectl ceremony deny %.32[1]s, " +
		"then run the same command again",
	cause.SuccessorIsHolder: "pass a new node, or a member without a share, to --with. To continue with one member " +
		"fewer, use nodectl cluster change --remove. After a theft, use --stolen without --with",
	cause.VersionsStranded: "keep the old device until you have moved their data to new versions " +
		"(nodectl key rotate NAME)",
	cause.ObjectsQuarantined: "see nodectl device quarantine --node %s",
	cause.WipeStrandsKeys:    "keys that no other device holds will be unusable until you run nodectl device replace",
}
