package api

import "time"

// Key is a key with its versions.
type Key struct {
	// Name, [a-z0-9][A-Za-z0-9._/-]{0,127}.
	Name string `json:"name"`
	// Type, as "ecdsa-p256".
	Type string `json:"type"`
	// Usage is what the key may be used for.
	Usage []Verb `json:"usage"`
	// Labels for people and filters.
	Labels map[string]string `json:"labels,omitempty"`
	// Copies is how many devices must hold a version before it is acknowledged.
	Copies int `json:"copies"`
	// Clients are the fingerprints that alone may use it; empty is every client whose role
	// allows it.
	Clients []string `json:"clients,omitempty"`
	// AbsentClients are those of Clients that belong to no user, operator or member, or to a login.
	AbsentClients []string `json:"absent_clients,omitempty"`
	// TokenClients are those of Clients that are tokens. Each node that has been sent such a token can use the key.
	TokenClients []string `json:"token_clients,omitempty"`
	// Rule says who must approve what is done with the key; null if nobody must.
	Rule *KeyRule `json:"rule,omitempty"`
	// Legacy is set where weak types, SHA-1 or MD5 are permitted.
	Legacy bool `json:"legacy,omitempty"`
	// CreatedAt by the log's time.
	CreatedAt time.Time `json:"created_at"`
	// Newest is the number of the version used by default.
	Newest uint32 `json:"newest"`
	// RotateEverySeconds is how long after each new version the key gets another one; 0 is never.
	RotateEverySeconds int64 `json:"rotate_every_seconds,omitempty"`
	// RotateAt is when that is next due. A key whose newest version is not enabled is not rotated.
	RotateAt *time.Time `json:"rotate_at,omitempty"`
	// Versions, oldest first. Beyond 1,000 the oldest destroyed ones are left out, unless the request names one.
	Versions []KeyVersion `json:"versions"`
	// Omitted is how many versions are left out.
	Omitted int `json:"omitted,omitempty"`
	// AuditPending is set in the answer to a change that was made although a required audit sink
	// fails. The sink gets the record when it works again.
	AuditPending bool `json:"audit_pending,omitempty"`
}

// Version states, in the order in which a version goes through them.
const (
	VersionEnabled  = "enabled"
	VersionDisabled = "disabled"
	VersionPending  = "pending deletion"
	// VersionDestroying: the blob is gone, and devices have yet to confirm that
	// they do not hold the version.
	VersionDestroying = "destroying"
	// VersionDestroyed: the devices of all members have confirmed.
	VersionDestroyed = "destroyed"
	// VersionDestroyedExcept: all devices have confirmed but those that an operator waived.
	VersionDestroyedExcept = "destroyed except"
)

// VersionStates lists all states.
func VersionStates() []string {
	return []string{VersionEnabled, VersionDisabled, VersionPending, VersionDestroying, VersionDestroyed, VersionDestroyedExcept}
}

// KeyVersion is one version of a key.
type KeyVersion struct {
	// Number from 1.
	Number uint32 `json:"number"`
	// State is "enabled", "disabled", "pending deletion", "destroying" (the blob is
	// gone, devices have yet to confirm), "destroyed" (all have confirmed) or
	// "destroyed except" (all but those waived).
	State string `json:"state"`
	// Awaiting are the nodes whose devices have yet to confirm a destruction.
	Awaiting []string `json:"awaiting,omitempty"`
	// Except are the nodes whose confirmation an operator waived: the version may
	// live on in their devices.
	Except []string `json:"except,omitempty"`
	// Public is the DER SubjectPublicKeyInfo; empty for AES.
	Public []byte `json:"public,omitempty"`
	// CreatedAt by the log's time.
	CreatedAt time.Time `json:"created_at"`
	// DeleteAt is when a pending deletion falls due.
	DeleteAt *time.Time `json:"delete_at,omitempty"`
	// Deleted says who asked for its deletion; null if nobody did, or if that is not known.
	Deleted *Act `json:"deleted,omitempty"`
	// HeldBy are the names of the nodes whose devices hold it now.
	HeldBy []string `json:"held_by"`
	// BlobKind is how it is wrapped: "smartcard-hsm", "pkcs11" or "yubihsm". It never changes.
	BlobKind string `json:"blob_kind,omitempty"`
	// Homes are the names of the nodes whose devices could hold it, because of its type and
	// the way it is wrapped, and have not refused it. It can be loaded into no other device.
	// Empty for a destroyed version.
	Homes []string `json:"homes"`
	// LaterHomes are the nodes that become homes when a rekey has given their devices the new DKEK.
	LaterHomes []string `json:"later_homes,omitempty"`
	// KCV of the DKEK that wraps its blob.
	KCV string `json:"kcv"`
	// BlobHash is the SHA-256 of a symmetric version's blob, in hexadecimal. It identifies the version in a backup.
	// A rekey changes it. It is empty once the version is destroyed, and at nodes of release 0.5.0 or earlier.
	BlobHash string `json:"blob_hash,omitempty"`
	// Imported is set for a version that was made outside the cluster: the SHA-256 of the
	// blob that was handed in, or the source of a private key, in hexadecimal. The cluster does
	// not know who used such a version before, and there may be backups of it elsewhere.
	Imported string `json:"imported,omitempty"`
	// Weak says why the version can be guessed: make a new version, and delete this one once
	// nothing needs it. Empty where the version is not known to be weak.
	Weak string `json:"weak,omitempty"`
	// Older is true for a version that is older than the DKEK. A former DKEK and a backup of its time give this key.
	Older bool `json:"older,omitempty"`
	// Mark is set for a version that was disabled with this mark, and not otherwise since.
	Mark string `json:"mark,omitempty"`
	// Certificate is set for a version that has a certificate chain.
	Certificate *CertificateSummary `json:"certificate,omitempty"`
	// HasAttestation says that a device's statement about the version is stored. It does not say that it verifies.
	HasAttestation bool `json:"has_attestation,omitempty"`
}

// Gone reports whether the version is lost for ever, even if some devices have yet to
// confirm.
func (v KeyVersion) Gone() bool {
	return v.State == VersionDestroying || v.State == VersionDestroyed || v.State == VersionDestroyedExcept
}

// MaxPageBytes is the size of its entries, as JSON, at which a page of keys ends. It has one entry at least.
const MaxPageBytes = 4 << 20

// Keys is a page of keys, by name. It may have fewer than were asked for, and still a Next.
type Keys struct {
	Keys []Key `json:"keys"`
	// Next is the After of the next page; empty at the end.
	Next string `json:"next,omitempty"`
}

// KeyListQuery asks for a page of keys.
type KeyListQuery struct {
	// Prefix of the names.
	Prefix string `query:"prefix"`
	// After is the last name of the page before.
	After string `query:"after"`
	// Limit is the most keys of the page, up to 1000; 0 is 100.
	Limit int `query:"limit"`
	// Label filters: NAME or NAME=VALUE.
	Label string `query:"label"`
	// Older selects the keys with a version that is older than the DKEK.
	Older bool `query:"older"`
	// Client selects the keys that name this fingerprint among their clients.
	Client string `query:"client"`
}

// KeyQuery names a key, or a version of it as in NAME@2.
type KeyQuery struct {
	// Key is NAME or NAME@VERSION.
	Key string `query:"key"`
}

// PublicKey is the public half of one version.
type PublicKey struct {
	// Key is the name.
	Key string `json:"key"`
	// Version is its number.
	Version uint32 `json:"version"`
	// Type of the key.
	Type string `json:"type"`
	// Public is the DER SubjectPublicKeyInfo.
	Public []byte `json:"public"`
}

// KeyImportRequest takes over a key that was made elsewhere and wrapped under the cluster's
// DKEK.
type KeyImportRequest struct {
	// Name of the key. A new key needs a name that was never used. With Version it is the key
	// that gets another version.
	Name string `json:"name"`
	// File is what sc-hsm-tool --wrap-key writes, or a bare blob as a device wraps keys.
	File []byte `json:"file"`
	// Version is the number of the new version: 0 or 1 makes a new key. A higher number must
	// be the next version of Name. That takes the usage, labels and policy of the key, so the
	// request has none.
	Version uint32 `json:"version,omitempty"`
	// KeepNumber lets Version be any number that no version of Name has, so versions can come in
	// any order and with gaps. The key is made if there is none. Otherwise its oldest version must
	// have been imported. This takes command version 7.
	KeepNumber bool `json:"keep_number,omitempty"`
	// Reserved, with KeepNumber, is the highest number that the key had where it comes from.
	// Rotations go on above it.
	Reserved uint32 `json:"reserved,omitempty"`
	// Disabled imports the version as disabled: nobody can use it before it is enabled.
	Disabled bool `json:"disabled,omitempty"`
	// Older says that the version was older than the DKEK where it comes from, and stays so here. This takes command version 11.
	Older bool `json:"older,omitempty"`
	// Weak says why the version can be guessed, if that is known. This takes command version 11.
	Weak string `json:"weak,omitempty"`
	// CreatedAt is when the version was created in the cluster that this one was rebuilt from. It requires command
	// version 13.
	CreatedAt *time.Time `json:"created_at,omitempty"`
	// Mark is the mark with which the version was disabled in the cluster that this one was rebuilt from. It requires
	// command version 13.
	Mark string `json:"mark,omitempty"`
	// WrappedHash is the SHA-256 that a backup records for the ciphertext of a key that was first imported in
	// plaintext. Nodes then refuse that ciphertext as a key of another type. It requires command version 13.
	WrappedHash []byte `json:"wrapped_hash,omitempty"`
	// Type may be left out where the file contains it.
	Type string `json:"type,omitempty"`
	// Usage restricts the key; empty is the default for a new key of its type.
	Usage []Verb `json:"usage,omitempty"`
	// Labels for people and filters.
	Labels map[string]string `json:"labels,omitempty"`
	// Copies is how many devices must hold the key before it is acknowledged; 0 is the
	// cluster's policy.
	Copies int `json:"copies,omitempty"`
	// Clients are the fingerprints that alone may use it; empty is every client whose role
	// allows it.
	Clients []string `json:"clients,omitempty"`
	// Legacy permits weak types, SHA-1 and MD5.
	Legacy bool `json:"legacy,omitempty"`
}

// KeyExportRequest opens the ceremony that lets one version of a key out, wrapped under
// the DKEK.
type KeyExportRequest struct {
	// Key is NAME, for the newest version, or NAME@VERSION.
	Key string `json:"key"`
	CeremonyTerms
}

// KeyFileRequest fetches the wrapped key of an approved export.
type KeyFileRequest struct {
	// Ceremony is the export's ID, in full.
	Ceremony string `json:"ceremony"`
}

// KeyFile is a wrapped key.
type KeyFile struct {
	// File is what sc-hsm-tool --unwrap-key reads. Together with the DKEK it gives the key
	// away.
	File []byte `json:"file"`
}

// KeyCreateRequest makes a key.
type KeyCreateRequest struct {
	// Name, [a-z0-9][A-Za-z0-9._/-]{0,127}; never used before.
	Name string `json:"name"`
	// Type, as "ecdsa-p256".
	Type string `json:"type"`
	// Usage restricts the key. Empty is everything that its type can do, except that a key
	// that signs does not get "derive": name that to agree on secrets.
	Usage []Verb `json:"usage,omitempty"`
	// Labels for people and filters.
	Labels map[string]string `json:"labels,omitempty"`
	// Copies is how many devices must hold the key before it is acknowledged; 0 is the
	// cluster's policy.
	Copies int `json:"copies,omitempty"`
	// Clients are the fingerprints that alone may use it; empty is every client whose role
	// allows it.
	Clients []string `json:"clients,omitempty"`
	// Legacy permits weak types, SHA-1 and MD5.
	Legacy bool `json:"legacy,omitempty"`
	// RotateEverySeconds gives the key a schedule, as in a KeyScheduleRequest. A user needs the
	// verb rotate for it.
	RotateEverySeconds int64 `json:"rotate_every_seconds,omitempty"`
}

// KeyScheduleRequest has a key rotated on a schedule. This takes command version 9.
type KeyScheduleRequest struct {
	// Key is NAME.
	Key string `json:"key"`
	// RotateEverySeconds is how long after each new version the key gets another one: an hour to
	// ten years. 0 ends the schedule.
	RotateEverySeconds int64 `json:"rotate_every_seconds"`
}

// KeyRequest names a key for a change that needs nothing else.
type KeyRequest struct {
	// Key is NAME for all versions or NAME@VERSION for one.
	Key string `json:"key"`
}

// KeyMarkRequest disables versions with a mark, or enables those that have it. This takes
// command version 8.
type KeyMarkRequest struct {
	// Key is NAME for all versions or NAME@VERSION for one.
	Key string `json:"key"`
	// Mark is a text of 1 to 64 bytes that says what disables the versions.
	Mark string `json:"mark"`
}

// KeyDeleteRequest starts the wait before a deletion.
type KeyDeleteRequest struct {
	// Key is NAME for all versions or NAME@VERSION for one. From command version 11 on, NAME@1-40 or
	// NAME@1-3,7 names several, which must all exist and be older than the newest.
	Key string `json:"key"`
	// AfterSeconds is the wait; null is the cluster's policy, by default 7 days.
	AfterSeconds *int64 `json:"after_seconds,omitempty"`
}

// KeyLabelsRequest replaces a key's labels.
type KeyLabelsRequest struct {
	// Key is NAME.
	Key string `json:"key"`
	// Labels replace all labels that the key has.
	Labels map[string]string `json:"labels"`
}

// DestroyExceptRequest marks a version as destroyed although some devices have not confirmed
// it.
type DestroyExceptRequest struct {
	// Key is NAME@VERSION.
	Key string `json:"key"`
	// Nodes that will not confirm: whole names or IDs.
	Nodes []string `json:"nodes"`
}
