package fsm

// A Kind is the number that identifies the type of a command's [Body] in the log.
//
// Existing logs must produce the same state when they are replayed. The number of a released kind,
// its field numbers and its effect at a released command version therefore never change. A fix
// requires a new kind or a new command version.
type Kind uint8

// The kinds of commands. Each is named after its body type, which documents the command: the body of
// KindInit is [Init], and so on.
const (
	// The cluster as a whole.
	KindInit         Kind = 1
	KindVersionRaise Kind = 2
	KindRecover      Kind = 3
	KindTimeReset    Kind = 4

	// Join tokens, members and their devices.
	KindTokenCreate     Kind = 10
	KindTokenRemove     Kind = 11
	KindMemberAdd       Kind = 12
	KindMemberPromote   Kind = 13
	KindMemberRemove    Kind = 14
	KindMemberAddress   Kind = 15
	KindMemberRotateKey Kind = 16
	KindMemberReport    Kind = 17 // a member reports its own status
	KindDeviceRetire    Kind = 74 // record that a device that left the cluster was wiped or is lost
	KindDeviceLost      Kind = 84 // record a device as lost, even one that the state does not list
	KindDeviceKeep      Kind = 88 // record that a device that left the cluster is kept without being wiped

	// Clients, and the responsibility for them.
	KindClientAdd    Kind = 20
	KindClientRemove Kind = 21
	KindClientLimit  Kind = 22
	KindClientSet    Kind = 23
	KindAccept       Kind = 24 // take responsibility for a client or a pending key deletion of a removed operator

	// Ceremonies and their steps.
	KindCeremonyOpen    Kind = 30
	KindCeremonyApprove Kind = 31
	KindCeremonyDeny    Kind = 32
	KindRelease         Kind = 33 // a holder records that it is about to send a share
	KindDealingRecord   Kind = 34
	KindShareAck        Kind = 35
	KindDeviceProof     Kind = 36 // a node reports the check value that it obtained from the shares
	KindCeremonyClose   Kind = 37
	KindOldShareErased  Kind = 38
	KindFileWritten     Kind = 39 // a file of an export or an escrow has been written

	// The life cycle of keys.
	KindKeyCreate      Kind = 50
	KindKeyRotate      Kind = 51
	KindKeyState       Kind = 52 // enable or disable key versions
	KindKeyDelete      Kind = 53 // start the waiting period before key versions are destroyed
	KindKeyUndelete    Kind = 54
	KindKeyLabels      Kind = 55
	KindDestroy        Kind = 56 // remove the wrapped keys once that period is over
	KindDestroyConfirm Kind = 57 // a node confirms that its device does not hold the destroyed versions
	KindDestroyExcept  Kind = 58 // waive that confirmation for unreachable devices
	KindKeyImport      Kind = 59

	// Reports by nodes on the keys in their devices.
	KindCover        Kind = 60 // the device has gained or lost key versions
	KindCoverReset   Kind = 61 // the device was wiped
	KindAbort        Kind = 62 // cancel a request to create a key
	KindAbortConfirm Kind = 63 // the object of the cancelled request has been deleted from the device
	KindKeyWeak      Kind = 64 // a flaw in the device makes the key versions that it generated guessable
	KindKeyEncrypted Kind = 91 // the device has encrypted a number of messages with a version

	// Approval rules of keys.
	KindRuleRestore Kind = 65 // reinstate a rule that was lost by restoring an older backup
	KindKeyUsed     Kind = 66 // record the input of an approved key operation

	// Gaps in the version numbers of a key.
	KindKeyImportAt Kind = 67 // import a version under any unused number
	KindKeyReserve  Kind = 68 // make rotations skip version numbers

	// Variants of KeyState and KeyDelete, and permits under dual control.
	KindKeyMarkedState Kind = 69 // disable versions under a tag (the mark), or enable those that have the tag
	KindPermitUsed     Kind = 70 // consume the permit for a command to a device
	KindKeyReasoned    Kind = 73 // KeyState or KeyDelete, with a reason for the audit record

	// Certificates, rotation schedules and attestations of keys.
	KindKeyCertificate Kind = 75
	KindKeySchedule    Kind = 76
	KindKeyRotateDue   Kind = 77 // perform a rotation that is due
	KindKeyAttest      Kind = 85

	// The records of certificate authorities.
	KindCAIssue  Kind = 92
	KindCARevoke Kind = 93

	// Rewrapping keys after a rekey.
	KindRewrapped  Kind = 78 // store keys that are wrapped under the current DKEK
	KindDropFormer Kind = 79 // remove their copies that are wrapped under the former DKEK

	// Rebuilds.
	KindInherit Kind = 90 // take over records of the previous cluster
)

// kindSpecs describes each kind of command. The type argument of newKindSpec is the body type. Its
// arguments are, in order:
//
//   - The command version that introduced the kind.
//   - Whether a node may propose the command while it cannot deliver audit records to a required
//     audit sink, an external destination for them (see [auditClass]).
//   - Whether a key's approval rule can apply to the command (see [ruleClass]).
//   - The command's lasting effects (see [lastingEffect]). After an operator has been removed,
//     [LastingChanges] lists the effects that the operator has left behind, so that the others can
//     review them. Two values cause nothing to be listed: effectNone, and effectAttributedInRow, which
//     means that the changed row itself names its author.
//
// A constant such as exposureSince is a command version. It is named after one feature of that version,
// which need not be the kind that uses it here.
var kindSpecs = map[Kind]kindSpec{
	KindInit:         newKindSpec[Init](1, exemptMaintenance, noKeyRule, effectNone),
	KindVersionRaise: newKindSpec[VersionRaise](1, exemptMaintenance, noKeyRule, effectNone),
	KindRecover:      newKindSpec[Recover](1, exemptMaintenance, noKeyRule, effectNone),
	KindTimeReset:    newKindSpec[TimeReset](TimeResetSince, exemptMaintenance, noKeyRule, effectNone),
	KindInherit:      newKindSpec[Inherit](13, auditRequired, noKeyRule, effectNone),

	KindTokenCreate:   newKindSpec[TokenCreate](1, auditRequired, noKeyRule, effectAttributedInRow),
	KindTokenRemove:   newKindSpec[TokenRemove](1, exemptProtective, noKeyRule, effectNone),
	KindMemberAdd:     newKindSpec[MemberAdd](1, auditRequired, noKeyRule, effectAttributedInRow),
	KindMemberPromote: newKindSpec[MemberPromote](1, exemptMaintenance, noKeyRule, effectNone),
	KindMemberRemove:  newKindSpec[MemberRemove](1, exemptIfProtective, noKeyRule, effectMemberRemoved),
	KindMemberAddress: newKindSpec[MemberAddress](1, exemptMaintenance, noKeyRule, effectNone),

	// A node must switch to its new node key as soon as the rotation is committed. The proposal
	// therefore does not wait for the audit sinks; the node waits for them after the switch.
	KindMemberRotateKey: newKindSpec[MemberRotateKey](1, exemptMaintenance, noKeyRule, effectNone),

	KindMemberReport: newKindSpec[MemberReport](1, exemptMaintenance, noKeyRule, effectNone),

	// effectDeviceRetired covers every claim about a device's fate: wiped, lost or kept.
	KindDeviceRetire: newKindSpec[DeviceRetire](formerDevicesSince, exemptIfProtective, noKeyRule,
		effectDeviceRetired),
	KindDeviceLost: newKindSpec[DeviceLost](exposureSince, exemptProtective, noKeyRule, effectDeviceRetired),
	KindDeviceKeep: newKindSpec[DeviceKeep](keptDevicesSince, auditRequired, noKeyRule, effectDeviceRetired),

	KindClientAdd:    newKindSpec[ClientAdd](1, auditRequired, noKeyRule, effectAttributedInRow),
	KindClientRemove: newKindSpec[ClientRemove](1, exemptProtective, noKeyRule, effectClientRemoved),
	KindClientLimit:  newKindSpec[ClientLimit](6, exemptIfProtective, noKeyRule, effectClientLimit),
	KindClientSet: newKindSpec[ClientSet](8, exemptIfProtective, noKeyRule,
		effectAttributedInRow, effectClientPermissions),
	KindAccept: newKindSpec[Accept](attributionSince, auditRequired, noKeyRule, effectAttributedInRow),

	KindCeremonyOpen:    newKindSpec[CeremonyOpen](1, exemptIfProtective, noKeyRule, effectNone),
	KindCeremonyApprove: newKindSpec[CeremonyApprove](1, exemptIfProtective, noKeyRule, effectApprovedChange),
	KindCeremonyDeny:    newKindSpec[CeremonyDeny](1, exemptIfProtective, noKeyRule, effectNone),
	KindRelease:         newKindSpec[Release](1, auditRequired, noKeyRule, effectNone),
	KindDealingRecord:   newKindSpec[DealingRecord](1, auditRequired, noKeyRule, effectNone),
	KindShareAck:        newKindSpec[ShareAck](1, auditRequired, noKeyRule, effectNone),
	KindDeviceProof:     newKindSpec[DeviceProof](1, auditRequired, noKeyRule, effectNone),
	KindCeremonyClose:   newKindSpec[CeremonyClose](1, auditRequired, noKeyRule, effectVersionExported),
	KindOldShareErased:  newKindSpec[OldShareErased](1, exemptMaintenance, noKeyRule, effectNone),
	KindFileWritten:     newKindSpec[FileWritten](2, auditRequired, noKeyRule, effectNone),

	KindKeyCreate: newKindSpec[KeyCreate](1, auditRequired, noKeyRule, effectVersionCreated, effectKeySchedule),
	KindKeyRotate: newKindSpec[KeyRotate](1, auditRequired, noKeyRule, effectVersionCreated),
	KindKeyState: newKindSpec[KeyState](1, exemptIfProtective, keyRuleApplies,
		effectVersionDisabled, effectVersionEnabled),
	KindKeyDelete: newKindSpec[KeyDelete](1, auditRequired, keyRuleApplies,
		effectAttributedInRow, effectDeletedByClient),
	KindKeyUndelete:    newKindSpec[KeyUndelete](1, exemptIfProtective, noKeyRule, effectVersionUndeleted),
	KindKeyLabels:      newKindSpec[KeyLabels](1, auditRequired, noKeyRule, effectKeyLabels),
	KindDestroy:        newKindSpec[Destroy](1, auditRequired, noKeyRule, effectNone),
	KindDestroyConfirm: newKindSpec[DestroyConfirm](1, exemptMaintenance, noKeyRule, effectNone),
	KindDestroyExcept:  newKindSpec[DestroyExcept](1, auditRequired, noKeyRule, effectDestroyWaived),
	KindKeyImport:      newKindSpec[KeyImport](2, auditRequired, noKeyRule, effectVersionImported),

	KindCover:        newKindSpec[Cover](1, exemptMaintenance, noKeyRule, effectNone),
	KindCoverReset:   newKindSpec[CoverReset](1, exemptMaintenance, noKeyRule, effectNone),
	KindAbort:        newKindSpec[Abort](1, exemptMaintenance, noKeyRule, effectNone),
	KindAbortConfirm: newKindSpec[AbortConfirm](1, exemptMaintenance, noKeyRule, effectNone),
	KindKeyWeak:      newKindSpec[KeyWeak](4, exemptMaintenance, noKeyRule, effectNone),
	KindKeyEncrypted: newKindSpec[KeyEncrypted](EncryptionCountsSince, exemptMaintenance, noKeyRule, effectNone),
	KindRuleRestore:  newKindSpec[RuleRestore](rulesSince, auditRequired, noKeyRule, effectApprovedChange),
	KindKeyUsed:      newKindSpec[KeyUsed](rulesSince, auditRequired, noKeyRule, effectNone),
	KindKeyImportAt:  newKindSpec[KeyImportAt](versionGapsSince, auditRequired, noKeyRule, effectVersionImported),
	KindKeyReserve:   newKindSpec[KeyReserve](versionGapsSince, auditRequired, noKeyRule, effectNone),

	KindKeyMarkedState: newKindSpec[KeyMarkedState](8, exemptIfProtective, keyRuleApplies,
		effectVersionDisabled, effectVersionEnabled),
	KindPermitUsed: newKindSpec[PermitUsed](dualControlSince, auditRequired, noKeyRule, effectNone),
	KindKeyReasoned: newKindSpec[KeyReasoned](auditAttrsSince, exemptIfProtective, keyRuleApplies,
		effectVersionDisabled, effectVersionEnabled, effectAttributedInRow, effectDeletedByClient),

	KindKeyCertificate: newKindSpec[KeyCertificate](9, auditRequired, noKeyRule, effectKeyCertificate),
	KindKeySchedule:    newKindSpec[KeySchedule](schedulesSince, auditRequired, noKeyRule, effectKeySchedule),
	KindKeyRotateDue:   newKindSpec[KeyRotateDue](schedulesSince, auditRequired, noKeyRule, effectNone),
	KindKeyAttest:      newKindSpec[KeyAttest](11, auditRequired, noKeyRule, effectKeyAttestation),

	KindCAIssue:  newKindSpec[CAIssue](CARecordsSince, auditRequired, noKeyRule, effectCertificateIssued),
	KindCARevoke: newKindSpec[CARevoke](CARecordsSince, auditRequired, noKeyRule, effectHoldReleased),

	KindRewrapped:  newKindSpec[Rewrapped](rekeySince, auditRequired, noKeyRule, effectNone),
	KindDropFormer: newKindSpec[DropFormer](rekeySince, exemptMaintenance, noKeyRule, effectNone),
}

// A kindSpec holds the properties that all commands of one kind share.
type kindSpec struct {
	newBody    func() Body // allocates an empty body
	minVersion uint64      // the command version that introduced the kind
	auditClass auditClass
	ruleClass  ruleClass
	effects    []*lastingEffect // what to review after the requesting operator is removed; unordered
}

// An auditClass determines whether a node may propose a command while a required audit sink (an
// external destination of audit records) is failing. Most commands are blocked then, so that no
// change goes unrecorded.
type auditClass int

const (
	// auditRequired commands are blocked.
	auditRequired auditClass = iota
	// exemptMaintenance commands keep the cluster running, and are allowed. See [IsMaintenance].
	exemptMaintenance
	// exemptProtective commands limit damage, for example by revoking access. They are allowed on two
	// conditions: the requester is not a client, and the proposing node can warn the requester that the
	// sink has not received the audit record yet. See [IsProtective].
	exemptProtective
	// exemptIfProtective commands count as protective for some arguments, such as disabling a key
	// but not enabling it. The body decides, and must implement [maybeProtective].
	exemptIfProtective
)

// A ruleClass specifies whether the approval rule of a key can require approvals for a command.
// It does not cover ceremonies, which fall under a rule if their request names a key (see
// [CeremonyRequest.KeyName]).
type ruleClass bool

const (
	noKeyRule ruleClass = false
	// keyRuleApplies requires that the body implements [ruleGuardedBody], and that applying it
	// calls [txn.consumeRuleApproval].
	keyRuleApplies ruleClass = true
)

// newKindSpec returns the spec of the kind whose body has the type *B. P is inferred as *B, and ensures
// that this type implements [Body]. The first effect is a separate parameter, so that a call that omits
// the effects does not compile. A kind without effects passes effectNone.
func newKindSpec[B any, P interface {
	*B
	Body
}](minVersion uint64, audit auditClass, rule ruleClass, effect *lastingEffect, moreEffects ...*lastingEffect) kindSpec {
	return kindSpec{
		newBody:    func() Body { return P(new(B)) },
		minVersion: minVersion,
		auditClass: audit,
		ruleClass:  rule,
		effects:    append(moreEffects, effect),
	}
}

// newBody returns an empty body of the given kind, or nil if the kind is unknown.
func newBody(kind Kind) Body {
	if spec, ok := kindSpecs[kind]; ok {
		return spec.newBody()
	}
	return nil
}

// MinCommandVersion returns the command version that introduced a kind. For an unknown kind, it
// returns a version above [CommandVersion].
func MinCommandVersion(kind Kind) uint64 {
	if spec, ok := kindSpecs[kind]; ok {
		return spec.minVersion
	}
	return CommandVersion + 1
}

// bodyMinVersion returns the first command version that allows body. That is the version of its
// kind, unless the body sets a field that was added later. A body type with such fields reports
// the version that they need through a minVersion method.
func bodyMinVersion(body Body) uint64 {
	if versioned, ok := body.(interface{ minVersion() uint64 }); ok {
		return max(MinCommandVersion(body.Kind()), versioned.minVersion())
	}
	return MinCommandVersion(body.Kind())
}

// IsMaintenance reports whether body is a maintenance command, which a node proposes regardless of
// the audit sinks. A node needs such commands, for example, to start or recover a cluster, to remain a
// member, and to report what has happened to it. None of them is a key operation or releases a share.
func IsMaintenance(body Body) bool {
	return body != nil && kindSpecs[body.Kind()].auditClass == exemptMaintenance
}
