package fsm

// KeyReasoned is a [KeyState] or a [KeyDelete] with the caller's reason for the audit record. Since version 8.
type KeyReasoned struct {
	Reason string     `cbor:"1,keyasint"`
	State  *KeyState  `cbor:"2,keyasint,omitempty"`
	Delete *KeyDelete `cbor:"3,keyasint,omitempty"`
}

func (*KeyReasoned) Kind() Kind { return KindKeyReasoned }

func (b *KeyReasoned) minVersion() uint64 {
	if b.Delete != nil {
		return b.Delete.minVersion()
	}
	return 1
}

// Inner returns the command that has the reason. It is nil unless there is exactly one.
func (b *KeyReasoned) Inner() Body {
	switch {
	case b.State != nil && b.Delete == nil:
		return b.State
	case b.Delete != nil && b.State == nil:
		return b.Delete
	}
	return nil
}

func (b *KeyReasoned) apply(t *txn) (Value, *Error) {
	if err := validateText("reason", b.Reason, MaxReasonLen); err != nil {
		return Value{}, err
	}
	if b.Inner() == nil {
		return Value{}, refuse(BadRequest, "want one change of a key")
	}
	t.auditReason = b.Reason
	return b.Inner().apply(t)
}
