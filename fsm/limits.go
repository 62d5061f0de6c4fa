package fsm

import (
	"time"

	"github.com/keycustodian/keycustodian/dkek"
)

// Limits on the sizes and counts in commands and in the replicated state. Names that end in Bytes
// or Len are lengths in bytes.
//
// Changing a limit that a command checks requires a new command version. Otherwise one node would
// accept a command that another refuses, and their states would diverge.
const (
	// General sizes.

	MaxCommandBytes         = 64 << 10 // an encoded command
	MaxCeremonyRequestBytes = 60 << 10 // an encoded [CeremonyRequest]
	MaxBlobBytes            = 4 << 10  // a wrapped key
	MaxPublicKeyBytes       = 2 << 10  // a DER SubjectPublicKeyInfo, except that of an ML-DSA key
	MaxErrorMessageLen      = 256      // the message of a refusal; longer ones are truncated
	MaxReasonLen            = 1 << 10  // a long text, such as a ceremony's reason or detail
	MaxShortTextLen         = 256      // a short text, such as a ceremony's purpose or a device's label
	MaxAddressLen           = 256      // a member's host:port
	MaxBatchItems           = 1000     // the number of key versions that one command can list
	MaxSnapshotRowBytes     = 1 << 20  // an encoded row in a snapshot

	// Members, clients, operators and devices.

	MaxVoters         = 15   // members that vote in Raft
	MaxNonvoters      = 15   // members that do not vote
	MaxRemovedMembers = 1000 // retained records of removed members; the oldest are evicted
	MaxMemberChanges  = 4096 // retained membership changes; the oldest are evicted
	MaxJoinTokens     = 100  // join tokens that have not expired
	MaxClients        = 1000 // clients of the cluster
	MaxClientPrefixes = 32   // key name prefixes in the permissions of one client
	MaxOperators      = 32   // operators of the cluster, and also approvers in one approval rule
	MaxBlobKinds      = 8    // formats of wrapped keys that one device can report as supported

	// A former device is one that left the cluster while it held the DKEK. Beyond these two limits,
	// such devices are counted instead of being listed individually.

	MaxFormerDevices          = 256 // listed former devices in total
	MaxFormerDevicesPerMember = 16  // listed former devices of one member

	MaxOnlyCopiesLen = 4 << 10 // [Device.OnlyCopies], which names the objects that exist only in that device

	// Keys. From command version 9, destroyed keys and versions do not count towards MaxKeys and
	// MaxVersionsPerKey.

	MaxKeys             = 1_000_000   // keys of the cluster
	MaxVersionsPerKey   = 1000        // versions of one key
	MaxKeyVersionNumber = 999_999_999 // the highest number of a key version, from command version 9
	MaxKeyNameLen       = 128         // the name of a key
	MaxShortNameLen     = 63          // the name of a cluster, member, client, operator or join token
	MaxLabels           = 32          // labels of one key
	MaxLabelKeyLen      = 64          // the name of a label
	MaxLabelValueLen    = 256         // the value of a label
	MaxMarkLen          = 64          // the tag that a program attaches to a version it disables ([KeyMarkedState])
	MaxKeyClients       = 32          // clients that the policy of one key can name
	MaxAborts           = 10_000      // aborted key creations that await cleanup, on all devices ([Aborted])

	// Certificates and imports of keys.

	MaxChainCertificates = 10       // certificates in the chain of one key version
	MaxChainBytes        = 32 << 10 // all certificates of that chain together, in DER
	MaxImportKeys        = 100      // key versions that one ceremony can import

	// Attestations, which are a device's signed statements about a key. A member can add only one to a
	// key version that the cluster generated, and MaxAttestationsPerMember to a version that originates
	// outside the cluster.

	MaxAttestationBytes      = 4 << 10 // the statement; its certificate chain has the same limit
	MaxAttestations          = 32      // per key version; the member that created the version is exempt
	MaxAttestationsPerMember = 4       // from one member, for such an outside version ([Version.Foreign])

	// Ceremonies and sharings. The two retention limits are soft: rows that are still needed are
	// not evicted.

	MaxOpenCeremonies     = 16   // open ceremonies, except for the kinds that have their own limits
	MaxRetainedCeremonies = 1000 // ceremonies, above which old closed ones are evicted
	MaxRetainedSharings   = 100  // sharings, above which old superseded and dropped ones are evicted
	MaxOperatorChanges    = 4096 // records of the operator set and policy, over the cluster's lifetime
	MaxRecipients         = 15   // nodes that receive shares in one ceremony

	MaxDeviceReports        = 256             // [ReportStatement] values in one ceremony, or on one sharing
	MaxDeviceReportsPerNode = dkek.MaxHolders // the number of those reports that one node can contribute
	MaxDeviceCertBytes      = 2048            // a device certificate in a ceremony request
	MaxSignatureBytes       = 128             // the signature of a node, operator or approver
	MaxDrillSample          = 1000            // wrapped keys that one drill tests
	MaxShareFiles           = 128             // share files that one dealer reads when shares are imported

	// Approval rules. A key operation that needs approval is requested through a ceremony, which
	// does not count towards MaxOpenCeremonies.

	MaxRuleChanges          = 10_000 // changes of all keys' rules, over the cluster's lifetime
	MaxKeyUsesPerApproval   = 1000   // key operations that one approved request can allow
	MaxOpenKeyUses          = 128    // open requests for key operations, of all requesters together
	MaxOpenKeyUsesPerCaller = 16     // open requests for key operations, of one requester

	// Dual control. A [Permit] is also requested through a ceremony that does not count towards
	// MaxOpenCeremonies.

	MaxOpenPermitsPerCaller   = 16 // open requests for permits, of one requester
	MaxOpenNonOperatorPermits = 64 // open requests for permits, of all requesters that are not operators

	// History. The oldest rows are evicted.

	MaxRetainedRequests = 100_000 // results that are retained in order to recognise retries
	MaxAuditRecords     = 10_000  // audit records in the state

	// The detail of an audit record. Attributes that do not fit are continued in further records.

	MaxAuditDetailLen     = 3 << 10 // the detail itself, so that 250 records fit into one call between nodes
	MaxAuditDetailJSONLen = 7000    // the detail as ASCII-only JSON, so that a record fits into 8 KiB
)

// Limits on durations.
const (
	MaxCeremonyTTL      = 24 * time.Hour            // how long a ceremony can remain open
	MaxDeviceCommandTTL = time.Hour                 // how long a signed [DeviceStatement] can be valid
	MaxJoinTokenTTL     = 30 * 24 * time.Hour       // how long a join token can be valid
	MaxStaleFor         = 365 * 24 * time.Hour      // how long a node without a quorum can serve keys
	MaxDeleteWait       = 10 * 365 * 24 * time.Hour // the delay before a deleted key is destroyed
	MaxRotationInterval = 10 * 365 * 24 * time.Hour // the time between scheduled rotations of a key
)

// MinRotationInterval is the shortest time between two scheduled rotations of a key.
const MinRotationInterval = time.Hour

// Defaults for the fields of a [Policy] that are zero.
const (
	DefaultCopies     = 1                  // how many devices must hold a key
	DefaultStaleFor   = time.Hour          // how long a node without a quorum continues to serve keys
	DefaultDeleteWait = 7 * 24 * time.Hour // the delay before a deleted key is destroyed
)
