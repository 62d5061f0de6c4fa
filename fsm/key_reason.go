package fsm

// KeyReasoned is a command that wraps a [KeyState] or [KeyDelete] command, and adds the caller's
// reason for it to the audit record. Exactly one of State and Delete must be set.
// Since command version 8.
type KeyReasoned struct {
	Reason string     `cbor:"1,keyasint"`           // plain text of at most MaxReasonLen bytes
	State  *KeyState  `cbor:"2,keyasint,omitempty"` // enables or disables key versions
	Delete *KeyDelete `cbor:"3,keyasint,omitempty"` // deletes key versions
}

// Kind implements [Body].
func (*KeyReasoned) Kind() Kind { return KindKeyReasoned }

// minVersion returns the lowest command version that supports the fields of the wrapped command.
// The command version of KeyReasoned itself is checked separately, by its kind.
func (b *KeyReasoned) minVersion() uint64 {
	if b.Delete != nil {
		return b.Delete.minVersion()
	}
	return 1 // every command version supports the fields of a KeyState
}

// Inner returns the wrapped command, or nil if both or neither of State and Delete are set.
func (b *KeyReasoned) Inner() Body {
	switch {
	case b.State != nil && b.Delete == nil:
		return b.State
	case b.Delete != nil && b.State == nil:
		return b.Delete
	}
	return nil
}

// apply applies the wrapped command, which reads the reason from the transaction when it writes its
// audit record.
func (b *KeyReasoned) apply(t *txn) (Value, *Error) {
	if err := validateText("reason", b.Reason, MaxReasonLen); err != nil {
		return Value{}, err
	}
	if b.Inner() == nil {
		return Value{}, refuse(BadRequest, "malformed request: a reason must accompany exactly one change to a key")
	}
	t.auditReason = b.Reason
	return b.Inner().apply(t)
}
