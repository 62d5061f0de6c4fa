package fsm

// KeyMarkedState is a variant of the [KeyState] command, which enables or disables key versions. It
// lets a program disable versions temporarily, without later enabling one that somebody else, such
// as an operator, wants to stay disabled.
//
// The program chooses a mark, which is a short string. Disabling stores the mark in each version
// that was enabled until then, and enabling affects only the versions that still have it. A version
// loses its mark when it is enabled, deleted, or disabled again with a different mark or none, and
// when the cluster is recovered or restored.
//
// A mark is not a credential: whoever may manage the key can specify any mark.
//
// Since command version 8.
type KeyMarkedState struct {
	Change KeyState `cbor:"1,keyasint"` // the versions, and whether to enable or disable them
	Mark   string   `cbor:"2,keyasint"` // must not be empty
}

// Kind implements [Body].
func (*KeyMarkedState) Kind() Kind { return KindKeyMarkedState }

func (b *KeyMarkedState) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Manage, b.Change.Name)
	if err != nil {
		return Value{}, err
	}
	if b.Mark == "" {
		return Value{}, refuse(BadRequest,
			"the mark must be 1 to %d bytes long: "+
				"it is the tag by which a program recognises the versions that it disabled", MaxMarkLen)
	}
	if err := validateText("mark", b.Mark, MaxMarkLen); err != nil {
		return Value{}, err
	}

	if b.Change.Disable {
		return Value{}, b.disable(t, key)
	}
	return Value{}, b.enable(t, key)
}

// disable disables the selected versions, and marks those that were enabled. It fails if all
// selected versions are deleted.
func (b *KeyMarkedState) disable(t *txn, key *Key) *Error {
	// updateVersions stores a modified version only if the callback returns true.
	_, err := t.updateVersions(key, b.Change.Version, func(version *Version) bool {
		if version.State == Enabled {
			version.State, version.Mark = Disabled, b.Mark
		} else if version.Mark != b.Mark {
			// Two parties now want the version disabled, so neither one's mark may enable it.
			version.Mark = ""
		}
		return version.State == Disabled // leaves deleted versions unchanged
	})
	if err != nil {
		return err
	}

	t.audit("key disable", versionName(key.Name, b.Change.Version), "with the mark "+b.Mark,
		t.changedVersionAttrs(key).with("mark", b.Mark))
	return nil
}

// enable enables those of the selected versions that have the mark. If the key has an approval
// rule, this consumes an approved ceremony. If the selected versions exist but none has the mark,
// enable succeeds without changing anything, and needs no approval.
func (b *KeyMarkedState) enable(t *txn, key *Key) *Error {
	_, err := t.updateVersions(key, b.Change.Version, func(version *Version) bool {
		if version.Mark != b.Mark {
			return false
		}
		version.State, version.Mark = Enabled, ""
		return true
	})
	if err != nil && err.Code == WrongState {
		return nil // no selected version has the mark
	}
	if err != nil {
		return err
	}

	// Key.Change, unlike the field b.Change, is a method. It modifies nothing, and describes the operation that must
	// have been approved. If it was not, the updates above are discarded with the transaction.
	operation := key.Change(ActionEnable, b.Change.Version, 0 /* deleteWait */, t.caller())
	if err := t.consumeRuleApproval(operation); err != nil {
		return err
	}

	t.audit("key enable", versionName(key.Name, b.Change.Version), "with the mark "+b.Mark,
		t.changedVersionAttrs(key).with("mark", b.Mark))
	return nil
}

// clearDisableMarks removes the marks from all versions, which stay disabled. It is called during a
// recovery or restore. These can lose log entries, and a lost entry may have removed a mark, for
// example because an operator disabled the version too.
func (t *txn) clearDisableMarks() {
	var marked []Version
	for version := range t.AllVersions(VersionRef{} /* from the start */) {
		if version.Mark != "" {
			marked = append(marked, *version)
		}
	}
	for _, version := range marked {
		version.Mark = ""
		t.putRow(&version)
	}
}
