package fsm

// Kind is what a command asks for. Numbers, field numbers and behaviour of a
// released kind never change: a fix is a new kind.
type Kind uint8

const (
	KindInit         Kind = 1
	KindVersionRaise Kind = 2
	KindRecover      Kind = 3

	KindTokenCreate     Kind = 10
	KindTokenRemove     Kind = 11
	KindMemberAdd       Kind = 12
	KindMemberPromote   Kind = 13
	KindMemberRemove    Kind = 14
	KindMemberAddress   Kind = 15
	KindMemberRotateKey Kind = 16
	KindMemberReport    Kind = 17
	KindDeviceRetire    Kind = 74
	KindDeviceLost      Kind = 84
	KindDeviceKeep      Kind = 88

	KindClientAdd    Kind = 20
	KindClientRemove Kind = 21
	KindClientLimit  Kind = 22
	KindClientSet    Kind = 23
	KindAccept       Kind = 24

	KindCeremonyOpen    Kind = 30
	KindCeremonyApprove Kind = 31
	KindCeremonyDeny    Kind = 32
	KindRelease         Kind = 33
	KindDealingRecord   Kind = 34
	KindShareAck        Kind = 35
	KindDeviceProof     Kind = 36
	KindCeremonyClose   Kind = 37
	KindOldShareErased  Kind = 38
	KindFileWritten     Kind = 39

	KindKeyCreate      Kind = 50
	KindKeyRotate      Kind = 51
	KindKeyState       Kind = 52
	KindKeyDelete      Kind = 53
	KindKeyUndelete    Kind = 54
	KindKeyLabels      Kind = 55
	KindDestroy        Kind = 56
	KindDestroyConfirm Kind = 57
	KindDestroyExcept  Kind = 58
	KindKeyImport      Kind = 59

	KindCover        Kind = 60
	KindCoverReset   Kind = 61
	KindAbort        Kind = 62
	KindAbortConfirm Kind = 63
	KindKeyWeak      Kind = 64
	KindRuleRestore  Kind = 65
	KindKeyUsed      Kind = 66
	KindKeyImportAt  Kind = 67
	KindKeyReserve   Kind = 68

	KindKeyMarkedState Kind = 69
	KindPermitUsed     Kind = 70
	KindKeyReasoned    Kind = 73

	KindKeyCertificate Kind = 75
	KindKeySchedule    Kind = 76
	KindKeyRotateDue   Kind = 77
	KindKeyAttest      Kind = 85

	KindRewrapped  Kind = 78
	KindDropFormer Kind = 79
)

// kindSpecs has a row for each kind: its body, the command version that introduced it, whether it depends on the audit
// sinks, whether a key's rule applies, and what it leaves behind when the operator who asked for it is removed.
var kindSpecs = map[Kind]kindSpec{
	KindInit:         newKindSpec[Init](1, exemptMaintenance, noKeyRule, effectNone),
	KindVersionRaise: newKindSpec[VersionRaise](1, exemptMaintenance, noKeyRule, effectNone),
	KindRecover:      newKindSpec[Recover](1, exemptMaintenance, noKeyRule, effectNone),

	KindTokenCreate:     newKindSpec[TokenCreate](1, auditRequired, noKeyRule, effectAttributedInRow),
	KindTokenRemove:     newKindSpec[TokenRemove](1, exemptProtective, noKeyRule, effectNone),
	KindMemberAdd:       newKindSpec[MemberAdd](1, auditRequired, noKeyRule, effectAttributedInRow),
	KindMemberPromote:   newKindSpec[MemberPromote](1, exemptMaintenance, noKeyRule, effectNone),
	KindMemberRemove:    newKindSpec[MemberRemove](1, exemptIfProtective, noKeyRule, effectMemberRemoved),
	KindMemberAddress:   newKindSpec[MemberAddress](1, exemptMaintenance, noKeyRule, effectNone),
	KindMemberRotateKey: newKindSpec[MemberRotateKey](1, exemptMaintenance, noKeyRule, effectNone), // it must use the key at once, and awaits the sinks afterwards
	KindMemberReport:    newKindSpec[MemberReport](1, exemptMaintenance, noKeyRule, effectNone),
	KindDeviceRetire:    newKindSpec[DeviceRetire](formerDevicesSince, exemptIfProtective, noKeyRule, effectDeviceRetired),
	KindDeviceLost:      newKindSpec[DeviceLost](ExposureSince, exemptProtective, noKeyRule, effectDeviceRetired),
	KindDeviceKeep:      newKindSpec[DeviceKeep](onlyCopiesSince, auditRequired, noKeyRule, effectDeviceRetired),

	KindClientAdd:    newKindSpec[ClientAdd](1, auditRequired, noKeyRule, effectAttributedInRow),
	KindClientRemove: newKindSpec[ClientRemove](1, exemptProtective, noKeyRule, effectClientRemoved),
	KindClientLimit:  newKindSpec[ClientLimit](6, exemptIfProtective, noKeyRule, effectClientLimit),
	KindClientSet:    newKindSpec[ClientSet](8, exemptIfProtective, noKeyRule, effectAttributedInRow, effectClientPermissions),
	KindAccept:       newKindSpec[Accept](authorsSince, auditRequired, noKeyRule, effectAttributedInRow),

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

	KindKeyCreate:      newKindSpec[KeyCreate](1, auditRequired, noKeyRule, effectVersionCreated, effectKeySchedule),
	KindKeyRotate:      newKindSpec[KeyRotate](1, auditRequired, noKeyRule, effectVersionCreated),
	KindKeyState:       newKindSpec[KeyState](1, exemptIfProtective, keyRuleApplies, effectVersionDisabled, effectVersionEnabled),
	KindKeyDelete:      newKindSpec[KeyDelete](1, auditRequired, keyRuleApplies, effectAttributedInRow, effectDeletedByClient),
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
	KindRuleRestore:  newKindSpec[RuleRestore](rulesSince, auditRequired, noKeyRule, effectApprovedChange),
	KindKeyUsed:      newKindSpec[KeyUsed](rulesSince, auditRequired, noKeyRule, effectNone),
	KindKeyImportAt:  newKindSpec[KeyImportAt](versionGapsSince, auditRequired, noKeyRule, effectVersionImported),
	KindKeyReserve:   newKindSpec[KeyReserve](versionGapsSince, auditRequired, noKeyRule, effectNone),

	KindKeyMarkedState: newKindSpec[KeyMarkedState](8, exemptIfProtective, keyRuleApplies, effectVersionDisabled, effectVersionEnabled),
	KindPermitUsed:     newKindSpec[PermitUsed](dualControlSince, auditRequired, noKeyRule, effectNone),
	KindKeyReasoned:    newKindSpec[KeyReasoned](auditAttrsSince, exemptIfProtective, keyRuleApplies, effectVersionDisabled, effectVersionEnabled, effectAttributedInRow, effectDeletedByClient),

	KindKeyCertificate: newKindSpec[KeyCertificate](9, auditRequired, noKeyRule, effectKeyCertificate),
	KindKeySchedule:    newKindSpec[KeySchedule](schedulesSince, auditRequired, noKeyRule, effectKeySchedule),
	KindKeyRotateDue:   newKindSpec[KeyRotateDue](schedulesSince, auditRequired, noKeyRule, effectNone),
	KindKeyAttest:      newKindSpec[KeyAttest](11, auditRequired, noKeyRule, effectKeyAttestation),

	KindRewrapped:  newKindSpec[Rewrapped](RekeySince, auditRequired, noKeyRule, effectNone),
	KindDropFormer: newKindSpec[DropFormer](RekeySince, exemptMaintenance, noKeyRule, effectNone),
}

type kindSpec struct {
	newBody    func() Body
	minVersion uint64
	auditClass auditClass
	ruleClass  ruleClass
	effects    []*lastingEffect
}

// auditClass says whether a node proposes a command while a required audit sink fails.
type auditClass int

const (
	auditRequired      auditClass = iota // no
	exemptMaintenance                    // yes: see IsMaintenance
	exemptProtective                     // yes: see Protects
	exemptIfProtective                   // if the body, a protector, says so
)

// ruleClass says whether the rule of a key can demand approvals for a command. For ceremonies, see kindSpecificFields.
type ruleClass bool

const (
	noKeyRule      ruleClass = false
	keyRuleApplies ruleClass = true // the body is a ruleGuardedBody, and its apply calls consumeRuleApproval
)

// newKindSpec returns the row of a kind whose body is a *B. A row must name an effect, or effectNone.
func newKindSpec[B any, P interface {
	*B
	Body
}](since uint64, class auditClass, rule ruleClass, leaves *lastingEffect, more ...*lastingEffect) kindSpec {
	return kindSpec{func() Body { return P(new(B)) }, since, class, rule, append(more, leaves)}
}

// newBody returns an empty body of a kind, and nil for an unknown one.
func newBody(kind Kind) Body {
	if row, ok := kindSpecs[kind]; ok {
		return row.newBody()
	}
	return nil
}

// MinCommandVersion returns the command version that introduced a kind. For an unknown kind it returns a
// version that this build does not read.
func MinCommandVersion(kind Kind) uint64 {
	if row, ok := kindSpecs[kind]; ok {
		return row.minVersion
	}
	return CommandVersion + 1
}

// bodyMinVersion returns the first command version that allows a body: that of its kind, or of a later field that it has.
func bodyMinVersion(body Body) uint64 {
	if later, ok := body.(interface{ minVersion() uint64 }); ok {
		return max(MinCommandVersion(body.Kind()), later.minVersion())
	}
	return MinCommandVersion(body.Kind())
}

// IsMaintenance reports whether a command does not depend on the audit sinks. With these a node begins a cluster,
// stays a member, and reports what has happened to it. None of them lets anybody use or get a key.
func IsMaintenance(body Body) bool {
	return body != nil && kindSpecs[body.Kind()].auditClass == exemptMaintenance
}
