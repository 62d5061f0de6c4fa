package fsm

// KeyMarkedState is a [KeyState] with which a program enables only what it has disabled itself.
// A version gets the mark when this command takes it from enabled to disabled. It loses the mark
// when it is disabled without this mark, enabled or deleted, and when an incarnation begins.
// Enabling changes only versions that have the mark, and needs no approvals if there are none.
// Since version 8.
type KeyMarkedState struct {
	Change KeyState `cbor:"1,keyasint"`
	Mark   string   `cbor:"2,keyasint"`
}

func (*KeyMarkedState) Kind() Kind { return KindKeyMarkedState }

func (b *KeyMarkedState) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Manage, b.Change.Name)
	if err != nil {
		return Value{}, err
	}
	if b.Mark == "" {
		return Value{}, refuse(BadRequest, "mark: want 1 to %d bytes", MaxMarkLen)
	}
	if err := validateText("mark", b.Mark, MaxMarkLen); err != nil {
		return Value{}, err
	}
	if b.Change.Disable {
		return Value{}, b.disable(t, key)
	}
	return Value{}, b.enable(t, key)
}

func (b *KeyMarkedState) disable(t *txn, key *Key) *Error {
	_, err := t.updateVersions(key, b.Change.Version, func(v *Version) bool {
		if v.State == Enabled {
			v.State, v.Mark = Disabled, b.Mark
		} else if v.Mark != b.Mark {
			v.Mark = ""
		}
		return v.State == Disabled
	})
	if err != nil {
		return err
	}
	t.audit("key disable", versionName(key.Name, b.Change.Version), "with the mark "+b.Mark, t.changedVersionAttrs(key).with("mark", b.Mark))
	return nil
}

func (b *KeyMarkedState) enable(t *txn, key *Key) *Error {
	_, err := t.updateVersions(key, b.Change.Version, func(v *Version) bool {
		if v.Mark != b.Mark {
			return false
		}
		v.State, v.Mark = Enabled, ""
		return true
	})
	if err != nil && err.Code == WrongState {
		return nil // no version has the mark
	}
	if err != nil {
		return err
	}
	if err := t.consumeRuleApproval(key.Change(ActionEnable, b.Change.Version, 0, t.caller())); err != nil {
		return err
	}
	t.audit("key enable", versionName(key.Name, b.Change.Version), "with the mark "+b.Mark, t.changedVersionAttrs(key).with("mark", b.Mark))
	return nil
}

// clearDisableMarks takes the mark from every version, since an entry that is given up may have done so.
func (t *txn) clearDisableMarks() {
	var marked []Version
	for v := range t.AllVersions(VersionRef{}) {
		if v.Mark != "" {
			marked = append(marked, *v)
		}
	}
	for _, v := range marked {
		v.Mark = ""
		t.putRow(&v)
	}
}
