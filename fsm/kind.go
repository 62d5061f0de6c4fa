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

	KindRewrapped  Kind = 78
	KindDropFormer Kind = 79
)

// kinds has a row for each kind: its body, the command version that introduced it, and whether it
// depends on the audit sinks.
var kinds = map[Kind]kindRow{
	KindInit:         kindOf[Init](1, upkeep),
	KindVersionRaise: kindOf[VersionRaise](1, upkeep),
	KindRecover:      kindOf[Recover](1, upkeep),

	KindTokenCreate:     kindOf[TokenCreate](1, audited),
	KindTokenRemove:     kindOf[TokenRemove](1, audited),
	KindMemberAdd:       kindOf[MemberAdd](1, audited),
	KindMemberPromote:   kindOf[MemberPromote](1, upkeep),
	KindMemberRemove:    kindOf[MemberRemove](1, audited),
	KindMemberAddress:   kindOf[MemberAddress](1, upkeep),
	KindMemberRotateKey: kindOf[MemberRotateKey](1, upkeep), // the node must use its new key at once, and waits for the sinks afterwards
	KindMemberReport:    kindOf[MemberReport](1, upkeep),
	KindDeviceRetire:    kindOf[DeviceRetire](formerSince, audited),

	KindClientAdd:    kindOf[ClientAdd](1, audited),
	KindClientRemove: kindOf[ClientRemove](1, audited),
	KindClientLimit:  kindOf[ClientLimit](6, audited),
	KindClientSet:    kindOf[ClientSet](8, audited),
	KindAccept:       kindOf[Accept](authorsSince, audited),

	KindCeremonyOpen:    kindOf[CeremonyOpen](1, audited),
	KindCeremonyApprove: kindOf[CeremonyApprove](1, audited),
	KindCeremonyDeny:    kindOf[CeremonyDeny](1, audited),
	KindRelease:         kindOf[Release](1, audited),
	KindDealingRecord:   kindOf[DealingRecord](1, audited),
	KindShareAck:        kindOf[ShareAck](1, audited),
	KindDeviceProof:     kindOf[DeviceProof](1, audited),
	KindCeremonyClose:   kindOf[CeremonyClose](1, audited),
	KindOldShareErased:  kindOf[OldShareErased](1, upkeep),
	KindFileWritten:     kindOf[FileWritten](2, audited),

	KindKeyCreate:      kindOf[KeyCreate](1, audited),
	KindKeyRotate:      kindOf[KeyRotate](1, audited),
	KindKeyState:       kindOf[KeyState](1, audited),
	KindKeyDelete:      kindOf[KeyDelete](1, audited),
	KindKeyUndelete:    kindOf[KeyUndelete](1, audited),
	KindKeyLabels:      kindOf[KeyLabels](1, audited),
	KindDestroy:        kindOf[Destroy](1, audited),
	KindDestroyConfirm: kindOf[DestroyConfirm](1, upkeep),
	KindDestroyExcept:  kindOf[DestroyExcept](1, audited),
	KindKeyImport:      kindOf[KeyImport](2, audited),

	KindCover:        kindOf[Cover](1, upkeep),
	KindCoverReset:   kindOf[CoverReset](1, upkeep),
	KindAbort:        kindOf[Abort](1, upkeep),
	KindAbortConfirm: kindOf[AbortConfirm](1, upkeep),
	KindKeyWeak:      kindOf[KeyWeak](4, upkeep),
	KindRuleRestore:  kindOf[RuleRestore](rulesSince, audited),
	KindKeyUsed:      kindOf[KeyUsed](rulesSince, audited),
	KindKeyImportAt:  kindOf[KeyImportAt](numbersSince, audited),
	KindKeyReserve:   kindOf[KeyReserve](numbersSince, audited),

	KindKeyMarkedState: kindOf[KeyMarkedState](8, audited),
	KindPermitUsed:     kindOf[PermitUsed](dualControlSince, audited),
	KindKeyReasoned:    kindOf[KeyReasoned](factsSince, audited),

	KindKeyCertificate: kindOf[KeyCertificate](9, audited),
	KindKeySchedule:    kindOf[KeySchedule](schedulesSince, audited),
	KindKeyRotateDue:   kindOf[KeyRotateDue](schedulesSince, audited),

	KindRewrapped:  kindOf[Rewrapped](RekeySince, audited),
	KindDropFormer: kindOf[DropFormer](RekeySince, upkeep),
}

type kindRow struct {
	newBody func() Body
	since   uint64
	class   kindClass
}

// kindClass says whether a node proposes a command while a required audit sink fails.
type kindClass int

const (
	audited kindClass = iota // no
	upkeep                   // yes: see IsUpkeep
)

// kindOf returns the row of a kind whose body is a *B.
func kindOf[B any, P interface {
	*B
	Body
}](since uint64, class kindClass) kindRow {
	return kindRow{newBody: func() Body { return P(new(B)) }, since: since, class: class}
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
