package api

import "time"

// Key is a key with its versions.
type Key struct {
	// Name is the key's name, which matches [a-z0-9][A-Za-z0-9._/-]{0,127}.
	Name string `json:"name"`
	// Type is the key type, such as "ecdsa-p256".
	Type string `json:"type"`
	// Usage is what the key may be used for.
	Usage []Verb `json:"usage"`
	// Labels are user-defined metadata, by which keys can be filtered.
	Labels map[string]string `json:"labels,omitempty"`
	KeyOptions
	// Clients restricts cryptographic operations with the key to the callers with these fingerprints. Empty means every
	// client whose permissions cover the key. A login is refused even if it is listed, because any member can create a
	// session for a login.
	Clients []string `json:"clients,omitempty"`
	// AbsentClients are the entries of Clients that match no user, operator or member, or that belong to a login.
	AbsentClients []string `json:"absent_clients,omitempty"`
	// TokenClients are the entries of Clients that are client tokens. Any node that has received such a token can
	// use the key.
	TokenClients []string `json:"token_clients,omitempty"`
	// Rule specifies who must approve operations on the key. It is omitted if the key has no approval rule.
	Rule *KeyRule `json:"rule,omitempty"`
	// Legacy is true if weak key types, SHA-1 and MD5 are permitted.
	Legacy bool `json:"legacy,omitempty"`
	// CreatedAt is when the key was created, in log time.
	CreatedAt time.Time `json:"created_at"`
	// Newest is the number of the version used by default.
	Newest uint32 `json:"newest"`
	// RotateEverySeconds is the age of the newest version at which the key is rotated. Zero means never.
	RotateEverySeconds int64 `json:"rotate_every_seconds,omitempty"`
	// RotateAt is when the next rotation is due. A key whose newest version is not enabled is not rotated.
	RotateAt *time.Time `json:"rotate_at,omitempty"`
	// Versions lists the versions, oldest first. If there are more than 1,000, the oldest destroyed versions are
	// omitted, except for a version that the request specifies.
	Versions []KeyVersion `json:"versions"`
	// Omitted is the number of omitted versions.
	Omitted int `json:"omitted,omitempty"`
	// AuditPending is true in the response to a change that was made although a required audit sink (a destination for
	// audit records whose failure normally blocks changes) is failing. The sink receives the record when it recovers.
	AuditPending bool `json:"audit_pending,omitempty"`
}

// Version states, in the order in which a version goes through them.
const (
	VersionEnabled  = "enabled"
	VersionDisabled = "disabled"
	VersionPending  = "pending deletion"
	// VersionDestroying means that the wrapped key has been erased, but some devices have yet to
	// confirm that they no longer hold the version.
	VersionDestroying = "destroying"
	// VersionDestroyed means that the devices of all members have confirmed the destruction.
	VersionDestroyed = "destroyed"
	// VersionDestroyedExcept means that an operator has waived the confirmations that are missing.
	VersionDestroyedExcept = "destroyed except"
)

// VersionStates returns all states of a key version.
func VersionStates() []string {
	return []string{
		VersionEnabled, VersionDisabled, VersionPending, VersionDestroying, VersionDestroyed, VersionDestroyedExcept,
	}
}

// KeyVersion is one version of a key.
type KeyVersion struct {
	// Number is the version number, starting at 1.
	Number uint32 `json:"number"`
	// State is "enabled", "disabled", "pending deletion", "destroying" (the wrapped key is erased,
	// but some devices have yet to confirm), "destroyed" (all devices have confirmed) or
	// "destroyed except" (an operator has waived the missing confirmations).
	State string `json:"state"`
	// Awaiting are the nodes whose devices have yet to confirm a destruction.
	Awaiting []string `json:"awaiting,omitempty"`
	// Except are the nodes whose confirmation an operator has waived. Their devices may still hold the version.
	Except []string `json:"except,omitempty"`
	// Public is the DER SubjectPublicKeyInfo. It is empty for a symmetric key.
	Public []byte `json:"public,omitempty"`
	// CreatedAt is when the version was created, in log time.
	CreatedAt time.Time `json:"created_at"`
	// DeleteAt is when a pending deletion is due if the cluster keeps running.
	DeleteAt *time.Time `json:"delete_at,omitempty"`
	// DeleteInSeconds is the running time that remains of a pending deletion's waiting period.
	DeleteInSeconds int64 `json:"delete_in_seconds,omitempty"`
	// Deleted identifies who requested the deletion. It is omitted if nobody did, or if the requester is unknown.
	Deleted *Act `json:"deleted,omitempty"`
	// HeldBy are the names of the nodes whose devices currently hold the version.
	HeldBy []string `json:"held_by"`
	// BlobKind is the format of the wrapped key: "smartcard-hsm", "pkcs11" or "yubihsm". It never changes.
	BlobKind string `json:"blob_kind,omitempty"`
	// Homes are the names of the nodes with eligible devices: those that support the version's key
	// type and wrapping format, and have not rejected it. No other device can load the version.
	// The list is empty for a destroyed version.
	Homes []string `json:"homes"`
	// LaterHomes are the nodes whose devices become eligible once a rekey has provisioned them with the new DKEK.
	LaterHomes []string `json:"later_homes,omitempty"`
	// KCV is the key check value of the DKEK that wraps the version.
	KCV string `json:"kcv"`
	// BlobHash is the hexadecimal SHA-256 of a symmetric version's wrapped key, which identifies the version in a
	// backup. A rekey changes it. It is omitted for a destroyed version.
	BlobHash string `json:"blob_hash,omitempty"`
	// Imported is set for a version that was generated outside the cluster. It is the hexadecimal SHA-256 of the
	// imported wrapped key or, for a key imported in plaintext, the Source of its ImportedKey. The cluster
	// does not know who used such a version before, and there may be backups of it elsewhere.
	Imported string `json:"imported,omitempty"`
	// Adopted is true for a version that a restore or recovery dropped, and that was adopted from a device again.
	Adopted bool `json:"adopted,omitempty"`
	// Weak explains why the version can be guessed, and is empty if no weakness is known. If it is
	// set, create a new version, and delete this one once nothing needs it.
	Weak string `json:"weak,omitempty"`
	// Older is true if the version was created before a rekey introduced the current DKEK. Anyone with a former DKEK
	// and a backup from that time can obtain the key.
	Older bool `json:"older,omitempty"`
	// Encryptions estimates how many messages an AES version has encrypted, in steps of 2^20. The limit is 2^32.
	Encryptions uint64 `json:"encryptions,omitempty"`
	// Mark is the tag of the KeyMarkRequest that disabled the version. Disabling the version in another way clears it.
	Mark string `json:"mark,omitempty"`
	// Certificate is set for a version that has a certificate chain.
	Certificate *CertificateSummary `json:"certificate,omitempty"`
	// HasAttestation is true if an attestation statement is stored. This does not imply that the statement is valid.
	HasAttestation bool `json:"has_attestation,omitempty"`
	// DataKeys is the number of data keys that the version wraps for the program that embeds the nodes. It is reported
	// only if that program uses the Go package node/raftfsm.
	DataKeys int `json:"data_keys,omitempty"`
}

// Gone reports whether the version is irreversibly destroyed, even if some devices have yet to confirm it.
func (v KeyVersion) Gone() bool {
	return v.State == VersionDestroying || v.State == VersionDestroyed || v.State == VersionDestroyedExcept
}

// MaxPageBytes is the size of the JSON entries at which a page of keys is cut off. The first entry is always included.
const MaxPageBytes = 4 << 20

// Keys is a page of keys, sorted by name. A page may be shorter than requested even if it is not the last.
type Keys struct {
	Keys []Key `json:"keys"`
	// Next is the value to pass as After for the next page. It is empty on the last page.
	Next string `json:"next,omitempty"`
}

// KeyListQuery requests a page of keys.
type KeyListQuery struct {
	// Prefix selects the keys whose names start with it.
	Prefix string `query:"prefix"`
	// After is the last name on the previous page.
	After string `query:"after"`
	// Limit is the maximum number of keys, up to 1000. Zero means 100.
	Limit int `query:"limit"`
	// Label selects the keys that have a label, specified as NAME or NAME=VALUE.
	Label string `query:"label"`
	// Older selects the keys with a version that was created before a rekey introduced the current DKEK.
	Older bool `query:"older"`
	// Client selects the keys whose Clients include this fingerprint.
	Client string `query:"client"`
}

// KeyQuery selects a key, or one of its versions.
type KeyQuery struct {
	// Key is NAME or NAME@VERSION.
	Key string `query:"key"`
}

// PublicKey is the public key of one key version.
type PublicKey struct {
	// Key is the name of the key.
	Key string `json:"key"`
	// Version is the version number.
	Version uint32 `json:"version"`
	// Type is the key type.
	Type string `json:"type"`
	// Public is the DER SubjectPublicKeyInfo.
	Public []byte `json:"public"`
}

// KeyImportRequest imports a key that was generated elsewhere and wrapped under the cluster's DKEK.
type KeyImportRequest struct {
	// Name is the name of the key to create, which must never have been used, or of the existing key
	// to which Version is added.
	Name string `json:"name"`
	// File is the output of sc-hsm-tool --wrap-key, or a raw wrapped key from a device.
	File []byte `json:"file"`
	// Version is the number of the new version. 0 or 1 creates a new key. A higher number must be the
	// next version of the existing key. That version inherits the key's usage, labels and policy, so
	// the request must not specify them.
	Version uint32 `json:"version,omitempty"`
	// KeepNumber allows Version to be any unused number, so that versions can be imported in any order and with gaps.
	// The key is created if it does not exist. Otherwise its oldest version must have been imported.
	KeepNumber bool `json:"keep_number,omitempty"`
	// Reserved, with KeepNumber, is the highest version number that the key had at its origin.
	// Later rotations use higher numbers.
	Reserved uint32 `json:"reserved,omitempty"`
	// Disabled imports the version as disabled: nobody can use it before it is enabled.
	Disabled bool `json:"disabled,omitempty"`
	// Older marks a version that predated the DKEK in its original cluster.
	Older bool `json:"older,omitempty"`
	// Weak explains why the version can be guessed, if a weakness is known.
	Weak string `json:"weak,omitempty"`
	// CreatedAt is when the version was created in the cluster that this one was rebuilt from.
	CreatedAt *time.Time `json:"created_at,omitempty"`
	// Mark is the mark with which the version was disabled in the cluster that this one was rebuilt from.
	Mark string `json:"mark,omitempty"`
	// WrappedHash is the SHA-256 of the wrapped key's ciphertext, as a backup records it for a key that was first
	// imported in plaintext. A PKCS #11 wrapped key does not authenticate its key type, so nodes use the hash to refuse
	// a second import of that ciphertext as another type.
	WrappedHash []byte `json:"wrapped_hash,omitempty"`
	// Type is the key type. It may be omitted if the file specifies it.
	Type string `json:"type,omitempty"`
	KeySettings
}

// KeyExportRequest opens the ceremony that exports one key version, wrapped under the DKEK.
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
	// File is the input for sc-hsm-tool --unwrap-key. Anyone who has both this file and the DKEK can
	// obtain the key.
	File []byte `json:"file"`
}

// KeyCreateRequest generates a new key.
type KeyCreateRequest struct {
	// Name must match [a-z0-9][A-Za-z0-9._/-]{0,127}, and must never have been used before.
	Name string `json:"name"`
	// Type is the key type, such as "ecdsa-p256".
	Type string `json:"type"`
	KeySettings
	// RotateEverySeconds sets a rotation schedule, as in a KeyScheduleRequest. A user must have the
	// verb "rotate" to set it.
	RotateEverySeconds int64 `json:"rotate_every_seconds,omitempty"`
}

// KeyScheduleRequest sets or removes a key's rotation schedule.
type KeyScheduleRequest struct {
	// Key is the name of the key.
	Key string `json:"key"`
	// RotateEverySeconds is the age of the newest version at which the key is rotated, from one hour
	// to ten years. Zero removes the schedule.
	RotateEverySeconds int64 `json:"rotate_every_seconds"`
}

// KeyRequest selects the key for a change that has no other parameters.
type KeyRequest struct {
	// Key is NAME for all versions or NAME@VERSION for one.
	Key string `json:"key"`
}

// KeyMarkRequest disables versions and tags them with a mark, or enables the versions that have the mark. A program can
// thus re-enable the versions that it disabled, without enabling those that somebody else disabled.
type KeyMarkRequest struct {
	// Key is NAME for all versions or NAME@VERSION for one.
	Key string `json:"key"`
	// Mark is a tag of 1 to 64 bytes that identifies what disabled the versions.
	Mark string `json:"mark"`
}

// KeyDeleteRequest schedules the deletion of key versions after a waiting period.
type KeyDeleteRequest struct {
	// Key is NAME for all versions or NAME@VERSION for one. NAME@1-40 or NAME@1-3,7 names several, which must all exist
	// and be older than the newest.
	Key string `json:"key"`
	// AfterSeconds is the waiting period. If it is omitted, the cluster's policy applies, by default 7 days.
	AfterSeconds *int64 `json:"after_seconds,omitempty"`
}

// KeyLabelsRequest replaces a key's labels.
type KeyLabelsRequest struct {
	// Key is the name of the key.
	Key string `json:"key"`
	// Labels replace all labels that the key has.
	Labels map[string]string `json:"labels"`
}

// DestroyExceptRequest marks a version as destroyed although some devices have not confirmed
// it.
type DestroyExceptRequest struct {
	// Key is NAME@VERSION.
	Key string `json:"key"`
	// Nodes are the full names or IDs of the nodes whose confirmation is waived.
	Nodes []string `json:"nodes"`
}
