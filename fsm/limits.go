package fsm

import (
	"time"

	"github.com/keycustodian/keycustodian/dkek"
)

// These are all limits of the replicated state. A larger value needs a new command
// version: nodes that disagreed about a limit would get different states.
const (
	MaxCommandBytes         = 64 << 10 // bytes of one encoded command
	MaxCeremonyRequestBytes = 60 << 10 // bytes of a ceremony's Open
	MaxBlobBytes            = 4 << 10  // bytes of a wrapped key
	MaxPublicKeyBytes       = 2 << 10  // bytes of a SubjectPublicKeyInfo
	MaxErrorMessageLen      = 256      // bytes of a refusal's text
	MaxReasonLen            = 1 << 10  // bytes of a reason, detail or other prose
	MaxShortTextLen         = 256      // bytes of a short text: purpose, weakness, device label
	MaxAddressLen           = 256      // bytes of host:port
	MaxBatchItems           = 1000     // entries of a batch in one command
	MaxSnapshotRowBytes     = 1 << 20  // bytes of one row in a snapshot

	MaxVoters         = 15
	MaxNonvoters      = 15
	MaxRemovedMembers = 1000 // removed members that are remembered
	MaxMemberChanges  = 4096 // membership changes that are remembered
	MaxJoinTokens     = 100
	MaxClients        = 1000
	MaxClientPrefixes = 32 // name prefixes of one client
	MaxOperators      = 32
	MaxBlobKinds      = 8 // that one device reads

	MaxFormerDevices          = 256 // that left with the DKEK and are listed; further ones are counted
	MaxFormerDevicesPerMember = 16  // of those, from one member

	MaxOnlyCopiesLen = 4 << 10 // bytes of [Device.OnlyCopies]

	MaxKeys             = 1_000_000   // not destroyed ones, since version 9
	MaxVersionsPerKey   = 1000        // of one key; not destroyed ones, since version 9
	MaxKeyVersionNumber = 999_999_999 // of a version, since version 9
	MaxKeyNameLen       = 128         // bytes of a key's name
	MaxShortNameLen     = 63          // bytes of a member's, client's, operator's or token's name
	MaxLabels           = 32          // of one key
	MaxLabelKeyLen      = 64          // bytes
	MaxLabelValueLen    = 256         // bytes
	MaxMarkLen          = 64          // bytes of the mark of a disabled version
	MaxKeyClients       = 32          // clients that a key's policy names
	MaxAborts           = 10_000

	MaxChainCertificates = 10       // certificates of one key version
	MaxChainBytes        = 32 << 10 // of all of them together, in DER
	MaxImportKeys        = 100      // versions that one ceremony imports

	MaxAttestationBytes      = 4 << 10 // of a device's statement about a key, and of its chain
	MaxAttestations          = 32      // of one version; its maker can always add its own
	MaxAttestationsPerMember = 4       // of an imported version, through one member; of any other version, one

	MaxOpenCeremonies       = 16   // apart from uses of keys and changes of operators
	MaxRetainedCeremonies   = 1000 // closed ones that are remembered
	MaxRetainedSharings     = 100  // superseded and dropped ones that are remembered
	MaxOperatorChanges      = 4096 // changes of the operators, ever
	MaxRecipients           = 15
	MaxDeviceReports        = 256             // device reports of one ceremony, or about one sharing
	MaxDeviceReportsPerNode = dkek.MaxHolders // of those, by one node
	MaxDeviceCertBytes      = 2048            // bytes of a device certificate in an Open
	MaxHPKEKeyBytes         = 2048            // bytes
	MaxSignatureBytes       = 128             // bytes
	MaxDrillSample          = 1000            // blobs that a drill proves
	MaxShareFiles           = 128             // that one dealer of an import is given

	MaxRuleChanges          = 10_000 // changes of keys' rules, ever
	MaxKeyUsesPerApproval   = 1000   // that one approval permits
	MaxOpenKeyUses          = 128    // open ceremonies for uses of keys; MaxOpenCeremonies does not count them
	MaxOpenKeyUsesPerCaller = 16     // of those, for one caller

	MaxOpenPermitsPerCaller   = 16 // open ceremonies of dual control for one caller; MaxOpenCeremonies does not count them
	MaxOpenNonOperatorPermits = 64 // of those, for all callers together who are not operators

	MaxRetainedRequests = 100_000 // newest requests whose result is remembered
	MaxAuditRecords     = 10_000  // newest audit records

	MaxAuditDetailLen     = 3 << 10 // bytes of an audit record's detail: 250 records fit into a call between nodes
	MaxAuditDetailJSONLen = 7000    // bytes of that detail as JSON in ASCII: a record fits into 8 KiB
)

// Maximum times.
const (
	MaxCeremonyTTL      = 24 * time.Hour
	MaxDeviceCommandTTL = time.Hour // for which an operator's order about a device is valid
	MaxJoinTokenTTL     = 30 * 24 * time.Hour
	MaxStaleFor         = 365 * 24 * time.Hour
	MaxDeleteWait       = 10 * 365 * 24 * time.Hour
	MaxRotationInterval = 10 * 365 * 24 * time.Hour
)

// MinRotationInterval is the shortest time between two scheduled rotations of a key.
const MinRotationInterval = time.Hour

// Defaults of a [Policy].
const (
	DefaultCopies     = 1
	DefaultStaleFor   = time.Hour
	DefaultDeleteWait = 7 * 24 * time.Hour
)
