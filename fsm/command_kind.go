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

// kinds has a row for each kind: its body, the command version that introduced it, whether it depends on the audit
// sinks, whether a key's rule applies, and what it leaves behind when the operator who asked for it is removed.
var kinds = map[Kind]kindRow{
	KindInit:         kindOf[Init](1, upkeep, noRule, nothingLasts),
	KindVersionRaise: kindOf[VersionRaise](1, upkeep, noRule, nothingLasts),
	KindRecover:      kindOf[Recover](1, upkeep, noRule, nothingLasts),

	KindTokenCreate:     kindOf[TokenCreate](1, audited, noRule, rowHasAuthor),
	KindTokenRemove:     kindOf[TokenRemove](1, protective, noRule, nothingLasts),
	KindMemberAdd:       kindOf[MemberAdd](1, audited, noRule, rowHasAuthor),
	KindMemberPromote:   kindOf[MemberPromote](1, upkeep, noRule, nothingLasts),
	KindMemberRemove:    kindOf[MemberRemove](1, mayProtect, noRule, removedMember),
	KindMemberAddress:   kindOf[MemberAddress](1, upkeep, noRule, nothingLasts),
	KindMemberRotateKey: kindOf[MemberRotateKey](1, upkeep, noRule, nothingLasts), // it must use the key at once, and awaits the sinks afterwards
	KindMemberReport:    kindOf[MemberReport](1, upkeep, noRule, nothingLasts),
	KindDeviceRetire:    kindOf[DeviceRetire](formerSince, mayProtect, noRule, retiredDevice),
	KindDeviceLost:      kindOf[DeviceLost](ExposureSince, protective, noRule, retiredDevice),
	KindDeviceKeep:      kindOf[DeviceKeep](onlyCopiesSince, audited, noRule, retiredDevice),

	KindClientAdd:    kindOf[ClientAdd](1, audited, noRule, rowHasAuthor),
	KindClientRemove: kindOf[ClientRemove](1, protective, noRule, removedClient),
	KindClientLimit:  kindOf[ClientLimit](6, mayProtect, noRule, clientLimit),
	KindClientSet:    kindOf[ClientSet](8, mayProtect, noRule, rowHasAuthor, clientRights),
	KindAccept:       kindOf[Accept](authorsSince, audited, noRule, rowHasAuthor),

	KindCeremonyOpen:    kindOf[CeremonyOpen](1, mayProtect, noRule, nothingLasts),
	KindCeremonyApprove: kindOf[CeremonyApprove](1, mayProtect, noRule, approvedChange),
	KindCeremonyDeny:    kindOf[CeremonyDeny](1, mayProtect, noRule, nothingLasts),
	KindRelease:         kindOf[Release](1, audited, noRule, nothingLasts),
	KindDealingRecord:   kindOf[DealingRecord](1, audited, noRule, nothingLasts),
	KindShareAck:        kindOf[ShareAck](1, audited, noRule, nothingLasts),
	KindDeviceProof:     kindOf[DeviceProof](1, audited, noRule, nothingLasts),
	KindCeremonyClose:   kindOf[CeremonyClose](1, audited, noRule, exportedVersion),
	KindOldShareErased:  kindOf[OldShareErased](1, upkeep, noRule, nothingLasts),
	KindFileWritten:     kindOf[FileWritten](2, audited, noRule, nothingLasts),

	KindKeyCreate:      kindOf[KeyCreate](1, audited, noRule, newVersion, keySchedule),
	KindKeyRotate:      kindOf[KeyRotate](1, audited, noRule, newVersion),
	KindKeyState:       kindOf[KeyState](1, mayProtect, ruled, disabledVersion, enabledVersion),
	KindKeyDelete:      kindOf[KeyDelete](1, audited, ruled, rowHasAuthor, clientsDeletion),
	KindKeyUndelete:    kindOf[KeyUndelete](1, mayProtect, noRule, undeletedVersion),
	KindKeyLabels:      kindOf[KeyLabels](1, audited, noRule, keyLabels),
	KindDestroy:        kindOf[Destroy](1, audited, noRule, nothingLasts),
	KindDestroyConfirm: kindOf[DestroyConfirm](1, upkeep, noRule, nothingLasts),
	KindDestroyExcept:  kindOf[DestroyExcept](1, audited, noRule, waivedDevice),
	KindKeyImport:      kindOf[KeyImport](2, audited, noRule, importedVersion),

	KindCover:        kindOf[Cover](1, upkeep, noRule, nothingLasts),
	KindCoverReset:   kindOf[CoverReset](1, upkeep, noRule, nothingLasts),
	KindAbort:        kindOf[Abort](1, upkeep, noRule, nothingLasts),
	KindAbortConfirm: kindOf[AbortConfirm](1, upkeep, noRule, nothingLasts),
	KindKeyWeak:      kindOf[KeyWeak](4, upkeep, noRule, nothingLasts),
	KindRuleRestore:  kindOf[RuleRestore](rulesSince, audited, noRule, approvedChange),
	KindKeyUsed:      kindOf[KeyUsed](rulesSince, audited, noRule, nothingLasts),
	KindKeyImportAt:  kindOf[KeyImportAt](numbersSince, audited, noRule, importedVersion),
	KindKeyReserve:   kindOf[KeyReserve](numbersSince, audited, noRule, nothingLasts),

	KindKeyMarkedState: kindOf[KeyMarkedState](8, mayProtect, ruled, disabledVersion, enabledVersion),
	KindPermitUsed:     kindOf[PermitUsed](dualControlSince, audited, noRule, nothingLasts),
	KindKeyReasoned:    kindOf[KeyReasoned](factsSince, mayProtect, ruled, disabledVersion, enabledVersion, rowHasAuthor, clientsDeletion),

	KindKeyCertificate: kindOf[KeyCertificate](9, audited, noRule, keyCertificate),
	KindKeySchedule:    kindOf[KeySchedule](schedulesSince, audited, noRule, keySchedule),
	KindKeyRotateDue:   kindOf[KeyRotateDue](schedulesSince, audited, noRule, nothingLasts),
	KindKeyAttest:      kindOf[KeyAttest](11, audited, noRule, keyAttestation),

	KindRewrapped:  kindOf[Rewrapped](RekeySince, audited, noRule, nothingLasts),
	KindDropFormer: kindOf[DropFormer](RekeySince, upkeep, noRule, nothingLasts),
}

type kindRow struct {
	newBody func() Body
	since   uint64
	class   kindClass
	rule    ruleClass
	effects []*effect
}

// kindClass says whether a node proposes a command while a required audit sink fails.
type kindClass int

const (
	audited    kindClass = iota // no
	upkeep                      // yes: see IsUpkeep
	protective                  // yes: see Protects
	mayProtect                  // if the body, a protector, says so
)

// ruleClass says whether the rule of a key can demand approvals for a command. For ceremonies, see openFields.
type ruleClass bool

const (
	noRule ruleClass = false
	ruled  ruleClass = true // the body is a ruledBody, and its apply calls takeApproval
)

// kindOf returns the row of a kind whose body is a *B. A row must name an effect, or nothingLasts.
func kindOf[B any, P interface {
	*B
	Body
}](since uint64, class kindClass, rule ruleClass, leaves *effect, more ...*effect) kindRow {
	return kindRow{func() Body { return P(new(B)) }, since, class, rule, append(more, leaves)}
}

// newBody returns an empty body of a kind, and nil for an unknown one.
func newBody(kind Kind) Body {
	if row, ok := kinds[kind]; ok {
		return row.newBody()
	}
	return nil
}

// Since returns the command version that introduced a kind. For an unknown kind it returns a
// version that this build does not read.
func Since(kind Kind) uint64 {
	if row, ok := kinds[kind]; ok {
		return row.since
	}
	return CommandVersion + 1
}

// sinceOf returns the first command version that allows a body: that of its kind, or of a later field that it has.
func sinceOf(body Body) uint64 {
	if later, ok := body.(interface{ since() uint64 }); ok {
		return max(Since(body.Kind()), later.since())
	}
	return Since(body.Kind())
}

// IsUpkeep reports whether a command does not depend on the audit sinks. With these a node begins a cluster,
// stays a member, and reports what has happened to it. None of them lets anybody use or get a key.
func IsUpkeep(body Body) bool { return body != nil && kinds[body.Kind()].class == upkeep }
