package api

import "time"

// BackupCheckRequest describes the newest backup that the caller has stored.
type BackupCheckRequest struct {
	// Digest is the result of fsm.View.BackupDigest for the backup's state, in hexadecimal.
	Digest string `json:"digest"`
}

// BackupCheck reports whether the caller should fetch a new backup.
type BackupCheck struct {
	// Behind is true if the backup is missing a change, or if no caller has confirmed a current backup.
	Behind bool `json:"behind"`
}

// Offsite describes what a loss of all nodes would lose: the changes after the newest backup that a
// remote caller has confirmed. Files that were copied from a node's backup directory are not known.
type Offsite struct {
	// At is when that backup was made. It is absent if none is known, or if its DKEK has been retired.
	At time.Time `json:"at,omitzero"`
	// StoredBy is the name of the caller that confirmed it.
	StoredBy string `json:"stored_by,omitempty"`
	// Versions is the number of key versions that would be lost.
	Versions int `json:"versions"`
	// Changes is the number of other changes that would be lost, such as the removal of a client.
	Changes int `json:"changes"`
	// AtLeast is true if the audit records are not sufficient to count everything.
	AtLeast bool `json:"at_least,omitempty"`
	// Since is the time of the first change that would be lost, or an estimate if that has no audit record.
	// It is absent if nothing would be lost.
	Since time.Time `json:"since,omitzero"`
	// Overdue is true if a client has the role fetcher, and should have stored that change by now.
	Overdue bool `json:"overdue,omitempty"`
}
