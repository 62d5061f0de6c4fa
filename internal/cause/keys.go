package cause

// Causes that concern a key.
const (
	CertificateMissing Kind = "certificate_missing" // key: only an older version has a certificate
)

// Causes of the warnings about keys.
const (
	DeletedByFormer     Kind = "deleted_by_former"    // a former operator has deleted versions
	DeletedInUse        Kind = "deleted_in_use"       // deleted versions are still requested
	DeletedByClient     Kind = "deleted_by_client"    // a client has deleted versions
	CRLExpiring         Kind = "crl_expiring"         // a CRL expires soon, or has expired
	CertificateExpiring Kind = "certificate_expiring" // a certificate expires soon, or has expired
	NewestUncertified   Kind = "newest_uncertified"   // only older versions of keys have certificates
	RotationOverdue     Kind = "rotation_overdue"     // a scheduled rotation has not happened
	RotationPaused      Kind = "rotation_paused"      // the newest version is deleted
	ManyEncryptions     Kind = "many_encryptions"     // a version nears its limit of encryptions
	WrapperDeleted      Kind = "wrapper_deleted"      // key: a deleted version wraps the host's data keys
	WrapperDisabled     Kind = "wrapper_disabled"     // key: a disabled version wraps the host's data keys
	MoreKeys            Kind = "more_keys"            // a message lists only some of the keys
	ManyVersions        Kind = "many_versions"        // a key nears its limit of versions
	KeyGuessable        Kind = "key_guessable"        // the material of a version is weak
	CopiesShort         Kind = "copies_short"         // versions are on too few devices
	OneHome             Kind = "one_home"             // only one device can hold a version
)

// Causes of a refusal to use or change a key.
const (
	NoCertificate      Kind = "no_certificate"       // the version has no certificate
	CannotAdopt        Kind = "cannot_adopt"         // slot, node: the key cannot leave its device
	OtherUseApproved   Kind = "other_use_approved"   // ceremony: it approved another operation
	RequestAlreadyOpen Kind = "request_already_open" // ceremony: it is open for the same request
	AwaitsApprovers    Kind = "awaits_approvers"     // ceremony: it needs the key's approvers
	AwaitsOperators    Kind = "awaits_operators"     // ceremony: it needs the operators
	AwaitsBoth         Kind = "awaits_both"          // ceremony: it needs the operators and the approvers
	NotUpgraded        Kind = "not_upgraded"         // the cluster's command version is too low
	NewestDeleted      Kind = "newest_deleted"       // key, version: it cannot be rotated before an upgrade
	WrongNodeForKey    Kind = "wrong_node_for_key"   // nodes: only their keys can have enough copies
	PolicyCopies       Kind = "policy_copies"        // copies: the policy requires too many
	KeyCopies          Kind = "key_copies"           // key, copies: the key requires too many
	NewKeyCopies       Kind = "new_key_copies"       // copies: a new key requires too many
	ImportCopies       Kind = "import_copies"        // copies: an import requires too many
	NewestExhausted    Kind = "newest_exhausted"     // key: its newest version can no longer encrypt
	TypeUnverifiable   Kind = "type_unverifiable"    // nodes: only their devices can check the key's type
	VersionDeleted     Kind = "version_deleted"      // key, version: it is pending deletion
	DefaultDeleted     Kind = "default_deleted"      // key, version: the newest of several is deleted
	NameQuarantined    Kind = "name_quarantined"     // node: it has a quarantined key of that name
	WrapsDataKeys      Kind = "wraps_data_keys"      // key: it wraps data keys of the host program
)

// Causes that the API reports as api.CauseKeyForbids.
const (
	RuleUnavailable Kind = "rule_unavailable" // the state does not have the key's current rule
	CaseConflict    Kind = "case_conflict"    // the name differs only in case from a key with a rule
)
