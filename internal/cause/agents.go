package cause

// Causes of a request that an agent's protocol cannot express.
const (
	CannotChange    Kind = "cannot_change"     // changing a key of this type
	CannotDelete    Kind = "cannot_delete"     // deleting a key
	KeysKept        Kind = "keys_kept"         // key version: the token must not delete it
	CannotCreate    Kind = "cannot_create"     // creating a key of this type
	CannotCreateAES Kind = "cannot_create_aes" // creating an AES key
	CannotImport    Kind = "cannot_import"     // importing a key
	AgentReadOnly   Kind = "agent_read_only"   // any change through the SSH agent
	AgentOutdated   Kind = "agent_outdated"    // a request of a later release
)

// Causes of other errors of the agent.
const (
	ClusterSilent   Kind = "cluster_silent"    // the cluster has not responded in time
	NewestUnusable  Kind = "newest_unusable"   // the newest version cannot encrypt
	NotAnAgeKey     Kind = "not_an_age_key"    // the type or usage does not suit age
	NotAnAuthority  Kind = "not_an_authority"  // a key for logins is to sign a certificate
	UnknownSSHKey   Kind = "unknown_ssh_key"   // no usable key has the public key
	ChainNotRenewed Kind = "chain_not_renewed" // a certificate does not renew a key's chain
	ChainNotListed  Kind = "chain_not_listed"  // the token does not list a stored certificate
	AliasReadOnly   Kind = "alias_read_only"   // label: it holds a certified key's alias
	KeyNotListed    Kind = "key_not_listed"    // the token cannot use a key that it created
	WrongUsage      Kind = "wrong_usage"       // the key does not allow the operation
	PairMismatch    Kind = "pair_mismatch"     // two key versions: a label selects halves of both
	ChainLost       Kind = "chain_lost"        // a rollback could not restore a chain
	DeletionKept    Kind = "deletion_kept"     // key version: a rollback leaves it deleted
)

// Causes that endanger the Kubernetes secrets that depend on a key.
//
// kube-apiserver encrypts secrets with keys that it derives from seeds, and the plugin encrypts only the seeds. A
// running kube-apiserver caches decrypted seeds for a day, so it can still read its secrets after the version is lost.
// Writing a secret again re-encrypts the secret under the active version.
const (
	KMSVersionLost     Kind = "kms_version_lost"     // version: a restore has lost it
	KMSKeyLost         Kind = "kms_key_lost"         // version: a restore has lost the whole key
	KMSVersionDisabled Kind = "kms_version_disabled" // the version is disabled or deleted
	KMSNoVersion       Kind = "kms_no_version"       // the key has no usable version
	KMSSelfTestFailed  Kind = "kms_self_test_failed" // a test value was decrypted incorrectly
	KMSUnapproved      Kind = "kms_unapproved"       // the key has an approval rule
)

// Causes of a request that the Transit API does not support.
const (
	TransitCMAC       Kind = "transit_cmac"        // computing a CMAC
	TransitImport     Kind = "transit_import"      // importing a key
	TransitSoftDelete Kind = "transit_soft_delete" // soft deletion
	TransitExport     Kind = "transit_export"      // exporting a wrapped key
	TransitDerive     Kind = "transit_derive"      // storing a shared secret as a key
	TransitSeal       Kind = "transit_seal"        // sealing
	TransitChildToken Kind = "transit_child_token" // creating a child token
	TransitRevoke     Kind = "transit_revoke"      // revoking a token
	TransitUnmount    Kind = "transit_unmount"     // unmounting or tuning a path
	TransitRole       Kind = "transit_role"        // creating a role
)

// Causes of other errors and warnings of the Transit API.
const (
	LoginDenied       Kind = "login_denied"       // a role ID and secret ID match no client
	PrefixMissing     Kind = "prefix_missing"     // the client has no access to a path
	PermissionMissing Kind = "permission_missing" // client, verb, prefix: one of them is missing
	VerbMissing       Kind = "verb_missing"       // verb: the client does not have it
	ContextIgnored    Kind = "context_ignored"    // contexts require a later command version
	VersionsTrimmed   Kind = "versions_trimmed"   // key: some of its versions are deleted
	KeyJustDeleted    Kind = "key_just_deleted"   // key: the request has deleted it
	KeyDeleted        Kind = "key_deleted"        // key: all its versions are deleted
	ReadUnconfirmed   Kind = "read_unconfirmed"   // no quorum has confirmed a response
	VersionsDisabled  Kind = "versions_disabled"  // key: an operator has disabled some versions
	Unmounted         Kind = "unmounted"          // prefix, path: the keys of the path remain
	MountsIncomplete  Kind = "mounts_incomplete"  // not all keys were searched for paths
	UnknownVersion    Kind = "unknown_version"    // key: it has no such enabled version
)
