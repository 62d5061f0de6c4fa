package repotest

import (
	"fmt"
	"go/ast"
	"go/constant"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/internal/dev/testpage"
)

// limit is a row of docs/reference/all-limits.md. A row without a constant is a heading.
type limit struct {
	constant string // FOLDER.NAME
	unit     func(int64) string
	what     string
	beyond   string
}

const (
	badRequest = "`bad_request`"
	tooMany    = "`too_many`"
	tooLarge   = "`too_large`"
	forgotten  = "the oldest are forgotten"
)

var limits = []limit{
	{what: "Keys"},
	{"fsm.MaxKeys", count, "keys of a cluster that are not destroyed", tooMany + "; delete some"},
	{"fsm.MaxVersionsPerKey", count, "versions of a key that are not destroyed", tooMany + "; delete old ones"},
	{"fsm.MaxKeyVersionNumber", count, "number of a version", tooMany + "; make a key with another name"},
	{"fsm.MaxKeyNameLen", size, "name of a key, or a prefix", badRequest},
	{"fsm.MaxLabels", count, "labels of a key", tooMany},
	{"fsm.MaxLabelKeyLen", size, "name of a label", badRequest},
	{"fsm.MaxLabelValueLen", size, "value of a label", badRequest},
	{"fsm.MaxMarkLen", size, "mark of a disabled version", badRequest},
	{"fsm.MaxKeyClients", count, "clients that a key names", tooMany},
	{"fsm.MaxChainCertificates", count, "certificates of one key version", tooLarge},
	{"fsm.MaxChainBytes", size, "those certificates together", tooLarge},
	{"fsm.MaxAttestationBytes", size, "statement of an attestation, and its chain", "it stays in its node's data folder"},
	{"hsm/cvc.maxChain", count, "certificates in that chain", "the attestation is invalid"},
	{"cmd/nodectl/internal/keycmd.maxAttestFileSize", size, "root or bundle for `key attest`", "the file is refused"},
	{"fsm.MaxAttestations", count, "attestations of one key version, not counting its maker's", tooMany},
	{"fsm.MaxAttestationsPerMember", count, "attestations of an imported version through one member", tooMany},
	{"internal/pki/certs.MaxFile", size, "file of certificates or of a request", "the file is refused"},
	{"internal/pki/certs.maxSlowLinks", count, "signatures on Brainpool, secp256k1 or P-192 tried to order a chain",
		"the certificates are refused"},
	{"node/agent/vault.maxCertificates", count, "distinct certificates in Transit's `set-certificate`", "status 400"},
	{"cmd/nodectl/internal/crl.MaxFile", size, "file of a CRL, or an `index.txt`", "the file is refused"},
	{"cmd/nodectl/internal/crl.MaxEntries", count, "entries of a CRL; for Ed25519 see the input to sign whole",
		"the CRL is refused"},
	{"cmd/nodectl/internal/keyread.MaxFile", size, "file of a private key", "the file is refused"},
	{"fsm.MaxImportKeys", count, "private keys in one import", "`nodectl` opens another ceremony"},
	{"fsm.MaxRotationInterval", duration, "time between two scheduled rotations", badRequest},
	{"fsm.MaxBlobBytes", size, "wrapped key", badRequest},
	{"hsm/keyblob.MaxFile", size, "file of a wrapped key", "the file is refused"},
	{"fsm.MaxDeleteWait", duration, "wait before a deletion", badRequest},

	{what: "Requests"},
	{"node/api.MaxBody", size, "body of a request", tooLarge},
	{"node/api.MaxMessage", size, "input to encrypt, to sign whole (Ed25519, ML-DSA) or for a MAC; additional data",
		tooLarge + "; sign a digest, or use [envelope encryption](../integration/go-client.md#envelope-encryption)"},
	{"node/api.MaxCiphertext", size, "ciphertext", tooLarge},
	{"node/api.MaxInputs", count, "inputs or items of one request", badRequest},
	{"node/api.MaxRandom", size, "random bytes of one request", badRequest},
	{"node/api.MaxPage", count, "entries of one page of a list", badRequest + "; ask for the next page"},
	{"node/api.MaxPageBytes", size, "keys of one page, as JSON", "the page ends, and says where to go on"},
	{"node/api.MaxSecret", size, "secret that is entered at a node", "it is refused"},
	{"node/api.MaxProfileSeconds", count, "seconds of a CPU profile", badRequest},
	{"node/api.MaxWait", duration, "one request's wait for a change of a ceremony", badRequest + "; ask again instead"},
	{"node/api.MaxApprovalWait", duration, "one request's wait for approvals", badRequest + "; ask again instead"},
	{"fsm.MaxCommandBytes", size, "one change, as encoded for the log", "it is refused"},
	{"fsm.MaxRetainedRequests", count, "changes whose request IDs are remembered", forgotten + ": such a change, if repeated, counts as a new one"},
	{"node/agent/vault.MaxBody", size, "body of a request to the agent's [Vault API](../integration/agent-vault.md)", "HTTP status 413"},

	{what: "The [Transit port](../integration/transit.md#limits-of-the-port) of a node"},
	{"transport.maxUnauthenticatedConns", count, "connections that have carried no valid token; half of them from one address",
		"as many wait, and close the oldest within a second"},
	{"transport.maxAuthenticatedConns", count, "connections that have carried one; half of them opened by one client",
		"an idle one is closed, or else HTTP status 503"},
	{"node/internal/transit.maxHeaderBytes", size, "header of a request, with a margin of 4 KiB", "HTTP status 431"},
	{"node/agent/vault.MaxOpenBody", size, "body of a request that needs no token", "HTTP status 413"},
	{"node/agent/vault.MaxBody", size, "body of any other request", "HTTP status 413"},
	{"node/internal/transit.maxInFlightBytes", size, "bodies above 20 KiB at a time; half of that from one client",
		"the request waits five seconds, then HTTP status 503"},
	{"node/internal/transit.headerTimeout", duration, "time for a handshake, or a header", "the connection is closed"},
	{"node/internal/transit.readTimeout", duration, "time to send a request", "the connection is closed"},
	{"node/internal/transit.idleTimeout", duration, "time between two requests", "the connection is closed"},
	{"node/internal/login.maxJWTSize", size, "JWT of a login", "HTTP status 403"},
	{"node/internal/login.loginBurst", count, "logins of one role at once", "HTTP status 429"},
	{"node/internal/login.maxSetSize", size, "JWK set of an issuer", "the fetch fails"},
	{"internal/keys/issuerkeys.MaxSet", count, "keys in that set", "the fetch fails"},
	{"node/internal/login.fetchTimeout", duration, "time to fetch it", "the fetch fails"},

	{what: "Members"},
	{"fsm.MaxVoters", count, "voting members", "a further member is not promoted"},
	{"fsm.MaxNonvoters", count, "members without a vote", tooMany},
	{"fsm.MaxShortNameLen", size, "name of a member, client, operator or join token", "it is refused"},
	{"fsm.MaxAddressLen", size, "address of a member", "it is refused"},
	{"fsm.MaxJoinTokens", count, "join tokens that have not expired", tooMany + "; remove one"},
	{"fsm.MaxJoinTokenTTL", duration, "life of a join token", badRequest},
	{"fsm.MaxRemovedMembers", count, "removed members that are remembered", forgotten},
	{"fsm.MaxFormerDevices", count, "listed devices that left with the DKEK", "further ones are counted and audited"},
	{"fsm.MaxFormerDevicesPerMember", count, "of those, from one member", "further ones are counted and audited"},
	{"fsm.MaxOnlyCopiesLen", size, "the names of the objects that exist only in one device", "further ones are counted"},
	{"fsm.MaxStaleFor", duration, "`stale-for` of the [policy](../tasks/operators.md#change-the-policy)", badRequest},

	{what: "Operators and clients"},
	{"fsm.MaxOperators", count, "operators", badRequest},
	{"fsm.MaxOperatorChanges", count, "changes of the operators or the policy, ever", tooMany + "; the count never goes down"},
	{"node/client.signTimeout", duration, "wait for a signature of [ssh-agent](../tasks/operators.md#keep-your-key-in-ssh-agent)", "the command fails"},
	{"fsm.MaxDeviceCommandTTL", duration, "life of an operator's signed order about a device",
		badRequest + "; check the [clocks](../repair/repair-start.md#correct-a-clock)"},
	{"fsm.MaxClients", count, "clients", tooMany + "; remove one"},
	{"fsm.MaxClientPrefixes", count, "prefixes of a client", tooMany},
	{"fsm.MaxUseLimits", count, "[rate limits and hours](../tasks/clients.md#rate-limits-and-hours) of a client", tooMany},
	{"fsm.MaxUseCount", count, "uses in a rate", badRequest},
	{"fsm.MaxUsePeriod", duration, "time of a rate", badRequest},
	{"fsm.MaxClientTTL", duration, "`--valid-for` of a client", badRequest},
	{"fsm.MaxLoginClaims", count, "claims that a login demands", badRequest},
	{"fsm.MaxLoginValues", count, "values and patterns of those claims together", badRequest},
	{"fsm.MaxSessionSeconds", func(n int64) string { return duration(n * 1e9) }, "`--session-length` of a login (at least a minute)", badRequest},
	{"fsm.MaxLoginKeys", count, "pinned keys of an issuer", badRequest},
	{"fsm.MaxLoginKeySize", size, "one of those keys", badRequest},
	{"fsm.MaxRebuiltFrom", count, "former clusters whose tokens can work after rebuilds", badRequest},
	{"cmd/nodectl/internal/applyfile.MaxBytes", size, "[file of clients, keys and rules](../tasks/apply.md)", "it is refused"},
	{"cmd/nodectl/internal/applyfile.MaxDepth", count, "levels of nesting in that file", "it is refused"},

	{what: "Ceremonies and approvals"},
	{"fsm.MaxOpenCeremonies", count, "open ceremonies, apart from uses of keys and changes of the operators", tooMany + "; deny one"},
	{"fsm.MaxCeremonyTTL", duration, "time for which a ceremony or an approval lasts", badRequest},
	{"fsm.MaxReasonLen", size, "reason of a ceremony or a denial", badRequest},
	{"fsm.MaxShortTextLen", size, "purpose of a ceremony", badRequest},
	{"fsm.MaxRetainedCeremonies", count, "ceremonies that are remembered", "old closed ones are forgotten"},
	{"fsm.MaxRecipients", count, "nodes that get shares in one ceremony, to fill or prove a device", badRequest},
	{"fsm.MaxDrillSample", count, "keys in the sample of a drill", badRequest},
	{"fsm.MaxKeyUsesPerApproval", count, "uses that one approval permits", badRequest},
	{"fsm.MaxOpenKeyUsesPerCaller", count, "open requests for approval, of one caller", tooMany + "; use or deny some"},
	{"fsm.MaxOpenPermitsPerCaller", count, "changes that wait under dual control, of one caller", tooMany + "; make or deny some"},
	{"fsm.MaxOpenNonOperatorPermits", count, "changes that wait under dual control, of all who are not operators", tooMany + "; make or deny some"},
	{"fsm.MaxOpenKeyUses", count, "open requests for approval, of all callers", tooMany + "; other ceremonies can still be opened"},
	{"internal/pki/tobesigned.MaxSize", size, "[bytes to be signed](../tasks/approvals.md#see-what-is-signed) that approvers see", "they see only the digest"},
	{"fsm.MaxRuleChanges", count, "changes of keys' [rules](../tasks/approvals.md), ever", tooMany + "; the count never goes down"},

	{what: "Plans"},
	{"node/api.MaxPlan", size, "document of a plan", tooLarge},
	{"node/api.MaxPlansPerCaller", count, "plans that a node keeps for one operator or approver",
		"that caller's oldest is forgotten, ended ones first"},
	{"node/api.PlanRetention", duration, "time for which a node keeps a plan that nobody follows", "it is forgotten"},
	{"node/api.MaxPlanApprovers", count, "approver clients of a plan", badRequest},
	{"node/api.MaxPlanReport", size, "detail or signature in a report about a plan", badRequest},

	{what: "The DKEK"},
	{"dkek.MaxHolders", count, "nodes with a share; people of an [escrow](../tasks/escrow.md)", "the ceremony is refused; name fewer"},
	{"dkek.MaxPersonNameLen", size, "name of a person of an escrow", "it is refused"},
	{"fsm.MaxShareFiles", count, "share files that one node is given in an [import](../tasks/escrow.md#import-a-dkek)", badRequest},
	{"fsm.MaxRetainedSharings", count, "sharings that are remembered", "old ones that are not in force are forgotten"},

	{what: "Devices"},
	{"hsm/soft.MaxSlots", count, "key versions in a software device, unless its `slots` are fewer", deviceFull},
	{"hsm/smartcard.maxSlots", count, "key versions in a SmartCard-HSM, if its memory suffices", deviceFull},
	{"hsm/pkcs11.MaxSlots", count, "key versions in a PKCS#11 token, if its memory suffices", deviceFull},
	{"hsm/smartcard.maxSeal", size, "input of AES-GCM in a SmartCard-HSM", tooLarge + ", unless another device takes it"},
	{"hsm/smartcard.maxCMAC", size, "input of a MAC in a SmartCard-HSM", tooLarge + ", unless another device takes it"},
	{"node/internal/httpapi.maxQuarantined", count, "listed objects that are quarantined", "the others are counted; fewer are listed through another node"},
	{"hsm.MaxPIN", size, "user [PIN](../tasks/pins.md), unless the device has its own rules", "it is refused"},
	{"hsm.MaxLabel", size, "label of a key in a device", "a longer name is shortened there"},

	{what: "Audit records"},
	{"fsm.MaxAuditRecords", count, "records of changes in the replicated state", forgotten + " there; [sinks](../tasks/audit.md) keep them"},
	{"fsm.MaxAuditDetailLen", size, "detail of a record of a change", "the other [facts](audit-records.md#facts) follow in further records"},
	{"fsm.MaxAuditDetailJSONLen", size, "that detail as JSON in ASCII", "the same"},
	{"node/internal/audit.maxSearched", count, "records that one request searches", "the page ends, and says where to go on"},
	{"node/internal/audit.maxBacklog", count, "records of uses that wait for a sink", "a best-effort sink loses the oldest"},
}

const deviceFull = "a key is taken out to make room, and loaded again from its wrapped copy when it is used"

// internalLimits bound what only nodes make, or are implied by a limit in the table.
var internalLimits = []string{
	"fsm.MaxAborts", "fsm.MaxAutoUpgradeVersion", "fsm.MaxBatchItems", "fsm.MaxBlobKinds",
	"fsm.MaxCeremonyRequestBytes", "fsm.MaxDeviceCertBytes", "fsm.MaxDeviceReports", "fsm.MaxDeviceReportsPerNode",
	"fsm.MaxErrorMessageLen", "fsm.MaxIncarnation", "fsm.MaxMemberChanges",
	"fsm.MaxPublicKeyBytes", "fsm.MaxSignatureBytes", "fsm.MaxSnapshotRowBytes", "hsm.MaxRandom",
	"hsm.MaxTag", "node/api.MaxAttached",
}

func TestReferenceOfLimits(t *testing.T) {
	packages := constants{}
	rows := [][]string{{"what", "at most", "beyond that"}}
	for _, l := range limits {
		if l.constant == "" {
			rows = append(rows, []string{"**" + l.what + "**", "", ""})
			continue
		}
		rows = append(rows, []string{l.what, l.unit(packages.value(t, l.constant)), l.beyond})
	}
	testpage.Check(t, "all-limits.md", "limits", testpage.Table(rows))

	for _, folder := range []string{"fsm", "node/api", "dkek", "hsm"} {
		for _, name := range packages.of(t, folder).Names() {
			full := folder + "." + name
			listed := slices.ContainsFunc(limits, func(l limit) bool { return l.constant == full })
			if strings.HasPrefix(name, "Max") && listed == slices.Contains(internalLimits, full) {
				t.Errorf("%s must be in either limits or internalLimits", full)
			}
		}
	}
}

// constants has the constants of packages by their folders. They are read from the source, since some
// are not exported.
type constants map[string]*types.Scope

func (c constants) value(t *testing.T, name string) int64 {
	t.Helper()
	folder, short, _ := strings.Cut(name, ".")
	if found, ok := c.of(t, folder).Lookup(short).(*types.Const); ok {
		if value, exact := constant.Int64Val(constant.ToInt(found.Val())); exact {
			return value
		}
	}
	t.Fatalf("%s is no integer constant, or needs another package than time", name)
	return 0
}

func (c constants) of(t *testing.T, folder string) *types.Scope {
	t.Helper()
	if c[folder] != nil {
		return c[folder]
	}
	paths, err := filepath.Glob(filepath.Join(root, folder, "*.go"))
	if err != nil || len(paths) == 0 {
		t.Fatalf("%s has no Go files: %v", folder, err)
	}
	set := token.NewFileSet()
	var files []*ast.File
	for _, path := range slices.DeleteFunc(paths, func(path string) bool { return strings.HasSuffix(path, "_test.go") }) {
		file, err := parser.ParseFile(set, path, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		file.Decls = slices.DeleteFunc(file.Decls, func(d ast.Decl) bool {
			g, ok := d.(*ast.GenDecl)
			return !ok || g.Tok != token.CONST && g.Tok != token.IMPORT
		})
		files = append(files, file)
	}
	// Constants that need what was left out have errors, and no value.
	config := types.Config{Importer: importerFunc(unitsOfTime), Error: func(error) {}}
	checked, _ := config.Check(folder, set, files, nil)
	c[folder] = checked.Scope()
	return c[folder]
}

// unitsOfTime imports only package time, with only its units. Compiling the real imports would take seconds.
func unitsOfTime(path string) (*types.Package, error) {
	if path != "time" {
		return nil, fmt.Errorf("%s is not read", path)
	}
	p := types.NewPackage(path, path)
	for name, unit := range map[string]time.Duration{"Second": time.Second, "Minute": time.Minute, "Hour": time.Hour} {
		p.Scope().Insert(types.NewConst(token.NoPos, p, name, types.Typ[types.Int64], constant.MakeInt64(int64(unit))))
	}
	p.MarkComplete()
	return p, nil
}

func count(n int64) string {
	if n < 1000 {
		return strconv.FormatInt(n, 10)
	}
	return fmt.Sprintf("%s,%03d", count(n/1000), n%1000)
}

func size(n int64) string {
	switch {
	case n%(1<<20) == 0:
		return count(n>>20) + " MiB"
	case n%(1<<10) == 0:
		return count(n>>10) + " KiB"
	}
	return count(n) + " bytes"
}

func duration(n int64) string {
	const day = 24 * time.Hour
	switch d := time.Duration(n); {
	case d > day && d%day == 0:
		return count(int64(d/day)) + " days"
	case d%time.Hour == 0:
		return count(int64(d/time.Hour)) + " h"
	default:
		return fmt.Sprint(d.Seconds(), " s")
	}
}
