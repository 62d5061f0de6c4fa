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

// kinds has a row for each kind: its body, the command version that introduced it, whether it
// depends on the audit sinks, and what it leaves behind when the operator who asked for it is removed.
var kinds = map[Kind]kindRow{
	KindInit:         kindOf[Init](1, upkeep, nothingLasts),
	KindVersionRaise: kindOf[VersionRaise](1, upkeep, nothingLasts),
	KindRecover:      kindOf[Recover](1, upkeep, nothingLasts),

	KindTokenCreate:     kindOf[TokenCreate](1, audited, rowHasAuthor),
	KindTokenRemove:     kindOf[TokenRemove](1, audited, nothingLasts),
	KindMemberAdd:       kindOf[MemberAdd](1, audited, rowHasAuthor),
	KindMemberPromote:   kindOf[MemberPromote](1, upkeep, nothingLasts),
	KindMemberRemove:    kindOf[MemberRemove](1, audited, removedMember),
	KindMemberAddress:   kindOf[MemberAddress](1, upkeep, nothingLasts),
	KindMemberRotateKey: kindOf[MemberRotateKey](1, upkeep, nothingLasts), // the node must use its new key at once, and waits for the sinks afterwards
	KindMemberReport:    kindOf[MemberReport](1, upkeep, nothingLasts),
	KindDeviceRetire:    kindOf[DeviceRetire](formerSince, audited, retiredDevice),
	KindDeviceLost:      kindOf[DeviceLost](ExposureSince, audited, retiredDevice),

	KindClientAdd:    kindOf[ClientAdd](1, audited, rowHasAuthor),
	KindClientRemove: kindOf[ClientRemove](1, audited, removedClient),
	KindClientLimit:  kindOf[ClientLimit](6, audited, clientLimit),
	KindClientSet:    kindOf[ClientSet](8, audited, rowHasAuthor, clientRights),
	KindAccept:       kindOf[Accept](authorsSince, audited, rowHasAuthor),

	KindCeremonyOpen:    kindOf[CeremonyOpen](1, audited, nothingLasts),
	KindCeremonyApprove: kindOf[CeremonyApprove](1, audited, approvedChange),
	KindCeremonyDeny:    kindOf[CeremonyDeny](1, audited, nothingLasts),
	KindRelease:         kindOf[Release](1, audited, nothingLasts),
	KindDealingRecord:   kindOf[DealingRecord](1, audited, nothingLasts),
	KindShareAck:        kindOf[ShareAck](1, audited, nothingLasts),
	KindDeviceProof:     kindOf[DeviceProof](1, audited, nothingLasts),
	KindCeremonyClose:   kindOf[CeremonyClose](1, audited, exportedVersion),
	KindOldShareErased:  kindOf[OldShareErased](1, upkeep, nothingLasts),
	KindFileWritten:     kindOf[FileWritten](2, audited, nothingLasts),

	KindKeyCreate:      kindOf[KeyCreate](1, audited, newVersion, keySchedule),
	KindKeyRotate:      kindOf[KeyRotate](1, audited, newVersion),
	KindKeyState:       kindOf[KeyState](1, audited, disabledVersion, enabledVersion),
	KindKeyDelete:      kindOf[KeyDelete](1, audited, rowHasAuthor, clientsDeletion),
	KindKeyUndelete:    kindOf[KeyUndelete](1, audited, undeletedVersion),
	KindKeyLabels:      kindOf[KeyLabels](1, audited, keyLabels),
	KindDestroy:        kindOf[Destroy](1, audited, nothingLasts),
	KindDestroyConfirm: kindOf[DestroyConfirm](1, upkeep, nothingLasts),
	KindDestroyExcept:  kindOf[DestroyExcept](1, audited, waivedDevice),
	KindKeyImport:      kindOf[KeyImport](2, audited, importedVersion),

	KindCover:        kindOf[Cover](1, upkeep, nothingLasts),
	KindCoverReset:   kindOf[CoverReset](1, upkeep, nothingLasts),
	KindAbort:        kindOf[Abort](1, upkeep, nothingLasts),
	KindAbortConfirm: kindOf[AbortConfirm](1, upkeep, nothingLasts),
	KindKeyWeak:      kindOf[KeyWeak](4, upkeep, nothingLasts),
	KindRuleRestore:  kindOf[RuleRestore](rulesSince, audited, approvedChange),
	KindKeyUsed:      kindOf[KeyUsed](rulesSince, audited, nothingLasts),
	KindKeyImportAt:  kindOf[KeyImportAt](numbersSince, audited, importedVersion),
	KindKeyReserve:   kindOf[KeyReserve](numbersSince, audited, nothingLasts),

	KindKeyMarkedState: kindOf[KeyMarkedState](8, audited, disabledVersion, enabledVersion),
	KindPermitUsed:     kindOf[PermitUsed](dualControlSince, audited, nothingLasts),
	KindKeyReasoned:    kindOf[KeyReasoned](factsSince, audited, disabledVersion, enabledVersion, rowHasAuthor, clientsDeletion),

	KindKeyCertificate: kindOf[KeyCertificate](9, audited, keyCertificate),
	KindKeySchedule:    kindOf[KeySchedule](schedulesSince, audited, keySchedule),
	KindKeyRotateDue:   kindOf[KeyRotateDue](schedulesSince, audited, nothingLasts),
	KindKeyAttest:      kindOf[KeyAttest](11, audited, keyAttestation),

	KindRewrapped:  kindOf[Rewrapped](RekeySince, audited, nothingLasts),
	KindDropFormer: kindOf[DropFormer](RekeySince, upkeep, nothingLasts),
}

type kindRow struct {
	newBody func() Body
	since   uint64
	class   kindClass
	effects []*effect
}

// kindClass says whether a node proposes a command while a required audit sink fails.
type kindClass int

const (
	audited kindClass = iota // no
	upkeep                   // yes: see IsUpkeep
)

// kindOf returns the row of a kind whose body is a *B. A row must name an effect, or nothingLasts.
func kindOf[B any, P interface {
	*B
	Body
}](since uint64, class kindClass, leaves *effect, more ...*effect) kindRow {
	return kindRow{newBody: func() Body { return P(new(B)) }, since: since, class: class, effects: append(more, leaves)}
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
