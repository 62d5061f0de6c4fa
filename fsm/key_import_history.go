package fsm

import "time"

// A rebuild imports the key versions of the previous cluster into a new one. Programs that use the keys
// rely on two properties of a version, its "history", which the import therefore preserves:
//
//   - The creation time, which would otherwise become the time of the import.
//   - The mark, a tag that a program attaches to the versions that it disables, so that it can later
//     enable only those versions (see KeyMarkedState).

// importHistorySince is the first command version in which a rebuild preserves the creation times and marks of
// key versions. See [Imported.Created] and [KeyImport.Mark].
const importHistorySince = 13

// maxJSONYear is the last year that the API's JSON encoding of a time can represent.
const maxJSONYear = 9999

// validateTime checks that the API can encode a time from a previous cluster, given in Unix milliseconds.
func validateTime(millis int64) *Error {
	if millis < 0 || time.UnixMilli(millis).UTC().Year() > maxJSONYear {
		return refuse(BadRequest,
			"invalid record from the previous cluster: the time must be between the years 1970 and %d", maxJSONYear)
	}
	return nil
}

// FirstCreated returns the creation time that callers see, in Unix milliseconds. Unlike v.Created, it is
// preserved by a rebuild. Programs such as the KMS plugin store this time to recognise a version.
func (v *Version) FirstCreated() int64 {
	if v.Imported != nil && v.Imported.Created != 0 {
		return v.Imported.Created
	}
	return v.Created
}

// hasHistory reports whether b specifies a creation time or a mark from before a rebuild.
func (b *KeyImport) hasHistory() bool { return b.Import.Created != 0 || b.Mark != "" }

// validateHistory checks the creation time and the mark. The time may be later than the log time, because
// the old cluster's clock may have been ahead, and that must not prevent the import of a key.
func (b *KeyImport) validateHistory(t *txn) *Error {
	cluster, _ := t.Cluster()
	isRebuilt := len(cluster.RebuiltFrom) > 0
	switch {
	case b.hasHistory() && !isRebuilt:
		return refuse(WrongState,
			"only a rebuilt cluster can import a version with its creation time or mark (the record of which program "+
				"disabled it): omit both")
	case b.Mark != "" && !b.Disabled:
		return refuse(BadRequest,
			"malformed request: a version with a mark must be imported as disabled (the mark records which program "+
				"disabled it)")
	}
	if err := validateTime(b.Import.Created); err != nil {
		return err
	}
	return validateText("mark", b.Mark, MaxMarkLen)
}
