package api

import "time"

// A backup on a node's own disk is lost with that node. A remote caller, typically a client with the role fetcher,
// therefore stores backups elsewhere. The caller checks whether its newest backup is out of date, fetches a new one if
// so, and then confirms to the node that the file is stored.

// BackupCheckRequest describes the newest backup that the caller has stored.
type BackupCheckRequest struct {
	// Digest is the hexadecimal digest of the replicated state in the backup, as computed by fsm.View.BackupDigest.
	Digest string `json:"digest"`
}

// BackupCheck reports whether the caller should fetch a new backup.
type BackupCheck struct {
	// Behind is true if the backup is missing a change, or if no caller has confirmed a current backup. For a fetcher,
	// only its own confirmations count.
	Behind bool `json:"behind"`
}

// Offsite describes what would be lost together with all nodes: the changes after the newest backup that a remote
// caller has confirmed. A file on a member's machine does not count, nor does a copy from a node's backup directory.
//
// If the cluster has clients with the role fetcher, only their confirmations count, and the figures are those of the
// fetcher that is furthest behind.
type Offsite struct {
	// At is when that backup was made. It is absent if none is known, or if its DKEK has been retired.
	At time.Time `json:"at,omitzero"`
	// StoredBy is the name of the caller that confirmed it.
	StoredBy string `json:"stored_by,omitempty"`
	// Versions is the number of key versions that would be lost.
	Versions int `json:"versions"`
	// Changes is the number of other changes that would be lost, such as the removal of a client.
	Changes int `json:"changes"`
	// AtLeast is true if Versions and Changes are lower bounds, because the audit records from which they are counted
	// are incomplete.
	AtLeast bool `json:"at_least,omitempty"`
	// Since is the time of the first change that would be lost, or an estimate if that has no audit record.
	// It is absent if nothing would be lost.
	Since time.Time `json:"since,omitzero"`
	// Overdue is true if the cluster has a client with the role fetcher, which should by now have stored a backup that
	// includes the first of these changes.
	Overdue bool `json:"overdue,omitempty"`
	// Fetchers describes each client with the role fetcher, starting with the one that is furthest behind.
	Fetchers []OffsiteFetcher `json:"fetchers,omitempty"`
	// MayNeedFormerDKEK is true if the DKEK was replaced, and the newest off-site backup, or that of any fetcher, is
	// not known to be under the current DKEK, or a fetcher reports HasMissingKeys. The escrow files of the former DKEK
	// must then be retained.
	MayNeedFormerDKEK bool `json:"may_need_former_dkek,omitempty"`
	// NoDKEKFiles is true if no escrow or share files are known for the DKEK that wraps the keys. Without such files,
	// no backup can restore the keys after the loss of all nodes.
	NoDKEKFiles bool `json:"no_dkek_files,omitempty"`
}

// OffsiteFetcher describes the newest backup that one fetcher has confirmed.
type OffsiteFetcher struct {
	// Name is the client's name.
	Name string `json:"name"`
	// Current is true if the backup has every change.
	Current bool `json:"current"`
	// Overdue is true if the fetcher should by now have stored a newer backup.
	Overdue bool `json:"overdue,omitempty"`
	// HasMissingKeys is true if the fetcher stores an older backup with key versions that are missing from the cluster.
	HasMissingKeys bool `json:"has_missing_keys,omitempty"`
	// MissingKeys names those versions and their file, if the fetcher has reported them.
	MissingKeys string `json:"missing_keys,omitempty"`
}
