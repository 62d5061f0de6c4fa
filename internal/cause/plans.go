package cause

// Causes that concern a plan, and the nodes that it adds or removes.
const (
	AuditNotRequired     Kind = "audit_not_required"      // a plan requires auditing, but the policy does not
	AuditPolicyDiffers   Kind = "audit_policy_differs"    // requested value: the cluster has the other value
	CannotProvision      Kind = "cannot_provision"        // the shares cannot provision a device now
	CeremonyNotInPlan    Kind = "ceremony_not_in_plan"    // ceremony, plan: the plan does not permit the ceremony
	ClusterHasOtherNodes Kind = "cluster_has_other_nodes" // a set-up names other nodes than the cluster has
	DeviceMayHoldDKEK    Kind = "device_may_hold_dkek"    // a removed member's device may not be blank
	DualControlOff       Kind = "dual_control_off"        // a plan requires dual control, which is off
	HostServerOmitted    Kind = "host_server_omitted"     // a server of the host program has no node code
	LossUnrecorded       Kind = "loss_unrecorded"         // quoted serial, KCV and reason: a loss was not recorded
	LostVersionsOmitted  Kind = "lost_versions_omitted"   // a list omits versions that would be lost
	MemberNameInexact    Kind = "member_name_inexact"     // no member has exactly that name
	MemberNotInPlan      Kind = "member_not_in_plan"      // a plan omits a member of the cluster file
	NewHolderRemoved     Kind = "new_holder_removed"      // a holder left before its share was verified
	NewNodeWithoutSink   Kind = "new_node_without_sink"   // a prepared node has no required audit sink
	NewSharesUnproven    Kind = "new_shares_unproven"     // no device has verified the new shares
	NoDeviceToRetire     Kind = "no_device_to_retire"     // no former device has that name
	NodeCodeMissing      Kind = "node_code_missing"       // a new node has not been specified by its code
	NodeCodeOutdated     Kind = "node_code_outdated"      // a node's device does not match its code
	NodeRejectsOperator  Kind = "node_rejects_operator"   // a prepared node does not recognise the caller
	NodeSetupOutdated    Kind = "node_setup_outdated"     // a node was set up with outdated operators
	NodeSetupsDiffer     Kind = "node_setups_differ"      // new nodes were set up with different operators
	PersonFileMissing    Kind = "person_file_missing"     // a node was set up with an operator who was not passed
	PlanNotFound         Kind = "plan_not_found"          // no plan has that ID
	PlanNotReceived      Kind = "plan_not_received"       // no member sent a plan's document in time
	PlanRevivesClient    Kind = "plan_revives_client"     // client: a plan would add it again after its removal
	ReplacedNodeHolds    Kind = "replaced_node_holds"     // a replaced node still holds a share
	ReshareNotStarted    Kind = "reshare_not_started"     // a replaced node's share is still valid
	SamePlanStarted      Kind = "same_plan_started"       // plan: another operator has started the same change
	SetupPlansDiffer     Kind = "setup_plans_differ"      // author: their set-up differs from the caller's
	SimilarPlanRunning   Kind = "similar_plan_running"    // plan: it makes the same change on other terms
	StatusUnreported     Kind = "status_unreported"       // some nodes have not reported their status yet
	StepDenied           Kind = "step_denied"             // plan: the ceremony of one of its steps was denied
	StepOpenedElsewhere  Kind = "step_opened_elsewhere"   // ceremony: it requests a step for another reason
	SuccessorIsHolder    Kind = "successor_is_holder"     // the replacement for a member already holds a share
	VersionsStranded     Kind = "versions_stranded"       // no remaining device can hold some key versions
	ObjectsQuarantined   Kind = "objects_quarantined"     // node: its device may have quarantined objects
	WipeStrandsKeys      Kind = "wipe_strands_keys"       // a wipe may erase the only loaded copies of keys
)
