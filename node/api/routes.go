package api

import "net/http"

const (
	get  = http.MethodGet
	post = http.MethodPost
)

// Routes is the table of all routes.
func Routes() []Route {
	var all []Route
	for _, part := range [][]Route{
		healthRoutes(), clusterRoutes(), peopleRoutes(), deviceRoutes(), ceremonyRoutes(), keyRoutes(), ruleRoutes(), useRoutes(),
	} {
		all = append(all, part...)
	}
	return all
}

// These are the callers that several routes share.
func known() []Who     { return []Who{Operator, User, Auditor, Socket} }
func readers() []Who   { return []Who{Operator, Auditor, Socket} }
func operators() []Who { return []Who{Operator} }
func users() []Who     { return []Who{Operator, User} }
func listers() []Who   { return []Who{Operator, User, Auditor, Approver} }
func local() []Who     { return []Who{Socket} }

// The names of the routes for health, metrics and the caller.
const (
	HealthAlive = "health.alive"
	HealthReady = "health.ready"
	HealthState = "health.state"
	OpenAPI     = "openapi"
	Metrics     = "metrics"
	WhoAmI      = "whoami"
)

func healthRoutes() []Route {
	anyone := []Who{Anyone}
	return []Route{
		{Name: HealthAlive, Method: get, Path: "/health/alive", Who: anyone, Response: Health{},
			Doc: "Answers 200 while the process runs, sealed or not."},
		{Name: HealthReady, Method: get, Path: "/health/ready", Who: anyone, Response: Health{},
			Doc: "Answers 200 where the node can use keys, else 503 with the same body."},
		{Name: HealthState, Method: get, Path: "/health/state", Who: anyone, Response: Health{},
			Doc: "The node's state; always answers 200."},
		{Name: OpenAPI, Method: get, Path: "/openapi.json", Who: anyone,
			Doc: "This document."},
		{Name: Metrics, Method: get, Path: "/metrics", Who: readers(),
			Doc: "Metrics in the text format of Prometheus."},
		{Name: WhoAmI, Method: get, Path: "/v1/whoami", Who: append(known(), Approver), Response: Identity{},
			Doing: "asking who you are",
			Doc:   "What the cluster knows about the caller."},
	}
}

// The names of the routes for the cluster, its members and a node's secrets.
const (
	ClusterShow          = "cluster.show"
	ClusterSuccessions   = "cluster.successions"
	ClusterStatus        = "cluster.status"
	ClusterInit          = "cluster.init"
	ClusterJoin          = "cluster.join"
	ClusterRotate        = "cluster.rotate-key"
	ClusterReconnect     = "cluster.reconnect"
	ClusterBackup        = "cluster.backup"
	ClusterBackupConfirm = "cluster.backup-confirm"
	ClusterPlan          = "cluster.plan"
	ClusterGoOn          = "cluster.go-on"
	ClusterUpgrade       = "cluster.upgrade"
	MemberList           = "member.list"
	MemberRemove         = "member.remove"
	MemberLeave          = "member.leave"
	TokenList            = "token.list"
	TokenCreate          = "token.create"
	TokenRemove          = "token.remove"
	SecretSeal           = "secret.seal"
	SecretPIN            = "secret.pin"
	SecretSOPIN          = "secret.so-pin"
)

func clusterRoutes() []Route {
	return []Route{
		{Name: ClusterShow, Method: get, Path: "/v1/cluster", Who: append(known(), Approver), Response: Cluster{},
			Doing: "asking for the members",
			Doc:   "The cluster's identity and its members' addresses and fingerprints. Clients refresh their cluster file from it."},
		{Name: ClusterSuccessions, Method: get, Path: "/v1/cluster/successions", Who: []Who{Anyone}, Response: Successions{},
			Doing: "asking how the members' keys have changed",
			Doc:   "How the members' present keys follow from their former ones, signed by the former ones."},
		{Name: ClusterStatus, Method: get, Path: "/v1/status", Who: readers(), Response: Status{},
			Doing: "asking for the status",
			Doc:   "All that the node knows about the cluster and itself; works sealed and without a quorum."},
		{Name: ClusterInit, Method: post, Path: "/v1/cluster/init", Who: local(), Request: InitRequest{}, Response: InitResponse{}, Changes: true,
			Doing: "making the cluster",
			Doc:   "Makes a cluster of this one node and pins its first operator set."},
		{Name: ClusterJoin, Method: post, Path: "/v1/cluster/join", Who: local(), Request: JoinRequest{}, Response: JoinResponse{}, Changes: true,
			Doing: "joining",
			Doc:   "Makes this node join a cluster by a token."},
		{Name: ClusterRotate, Method: post, Path: "/v1/cluster/rotate-key", Who: local(), Request: RotateNodeKeyRequest{},
			Response: RotateNodeKeyResponse{}, Changes: true, Doing: "rotating the node's key",
			Doc: "Gives this node a new key. Refused while a ceremony involves the node, and while a member does not know of its previous rotation."},
		{Name: ClusterReconnect, Method: post, Path: "/v1/cluster/reconnect", Who: local(), Request: ReconnectRequest{}, Response: ReconnectResponse{},
			Doing: "looking for members there",
			Doc: "Tells this node the new addresses of other members, after members moved and do not find each other. Needs no quorum, and can be " +
				"repeated."},
		{Name: ClusterBackup, Method: get, Path: "/v1/cluster/backup", Who: []Who{Operator, Socket},
			Doing: "fetching the backup",
			Doc:   "A backup file of the newest state, signed by the node: docs/format.md says what is in it. Refused without a quorum."},
		{Name: ClusterBackupConfirm, Method: post, Path: "/v1/cluster/backup/confirm", Who: []Who{Operator, Socket}, Request: BackupConfirmRequest{},
			Response: Ack{}, Doing: "confirming the backup",
			Doc: "Tells the node that sent a backup that the file is stored and verified. A backup that was fetched with the header " +
				HeaderWillConfirm + " counts only from then on."},
		{Name: ClusterPlan, Method: post, Path: "/v1/cluster/plan", Who: []Who{Operator, Socket}, Request: IncarnationPlanRequest{},
			Response: IncarnationPlan{}, Doing: "asking for a plan",
			Doc: "Makes the plan for going on after a program that embeds the node has put its log back to an earlier state. Changes nothing."},
		{Name: ClusterGoOn, Method: post, Path: "/v1/cluster/go-on", Who: []Who{Operator, Socket}, Request: IncarnationRequest{},
			Response: Ack{}, Changes: true, Doing: "beginning the new incarnation",
			Doc: "Begins the new incarnation of a plan that enough operators have signed."},
		{Name: ClusterUpgrade, Method: post, Path: "/v1/cluster/upgrade", Who: operators(), Request: UpgradeRequest{}, Response: Upgrade{},
			Changes: true, Doing: "raising the command version",
			Doc: "Enables the newest command version of this node's build, which every member must read. It cannot be undone."},
		{Name: MemberList, Method: get, Path: "/v1/members", Who: readers(), Response: Members{},
			Doing: "listing members",
			Doc:   "The members."},
		{Name: MemberRemove, Method: post, Path: "/v1/members/remove", Who: operators(), Request: MemberRemoveRequest{}, Response: Ack{}, Changes: true,
			Doing: "removing the member",
			Doc: "Removes a member and cuts its connections. Refused where fewer holders than the threshold would remain, where those that answer would " +
				"be no majority, or, without accept_loss, where too few of the others answer with a readable share."},
		{Name: MemberLeave, Method: post, Path: "/v1/members/leave", Who: operators(), Request: MemberLeaveRequest{}, Response: Ack{}, Changes: true,
			Doing: "waiting for the node to leave",
			Doc:   "Makes the node that is asked leave the cluster, by the same rules as a removal."},
		{Name: TokenList, Method: get, Path: "/v1/tokens", Who: readers(), Response: Tokens{},
			Doing: "listing tokens",
			Doc:   "The join tokens. The cluster never knows their secrets."},
		{Name: TokenCreate, Method: post, Path: "/v1/tokens", Who: operators(), Request: TokenCreateRequest{}, Response: Token{}, Changes: true,
			Doing: "registering the token",
			Doc:   "Registers a join token by the fingerprint of its public key."},
		{Name: TokenRemove, Method: post, Path: "/v1/tokens/remove", Who: operators(), Request: TokenRemoveRequest{}, Response: Ack{}, Changes: true,
			Doing: "removing the token",
			Doc:   "Revokes a join token."},
		{Name: SecretSeal, Method: post, Path: "/v1/secret/seal", Who: local(), Secrets: []string{"seal secret"}, Response: Health{},
			Doing: "unsealing the node",
			Doc:   "Gives a sealed node its seal secret. A node that is not sealed compares it with its own, and records that there is a copy."},
		{Name: SecretPIN, Method: post, Path: "/v1/secret/pin", Who: local(), Secrets: []string{"PIN"}, Response: Health{},
			Doing: "giving the node its PIN",
			Doc:   "Gives the node the PIN of its device. It is sent to the device once."},
		{Name: SecretSOPIN, Method: post, Path: "/v1/secret/so-pin", Who: local(), Secrets: []string{"SO-PIN"}, Response: Health{},
			Doing: "giving the node its SO-PIN",
			Doc:   "Gives the node the SO-PIN for the next provision; it is wiped afterwards."},
	}
}

// The names of the routes for operators, clients and audit records.
const (
	OperatorList   = "operator.list"
	OperatorChain  = "operator.chain"
	OperatorGovern = "operator.govern"
	OperatorMade   = "operator.made"
	OperatorAccept = "operator.accept"
	PolicyShow     = "policy.show"
	ClientList     = "client.list"
	ClientAdd      = "client.add"
	ClientSet      = "client.set"
	ClientRemove   = "client.remove"
	ClientLimit    = "client.limit"
	ClientUnlimit  = "client.unlimit"
	AuditList      = "audit.list"
)

func peopleRoutes() []Route {
	return []Route{
		{Name: OperatorList, Method: get, Path: "/v1/operators", Who: append(readers(), Approver), Response: OperatorSet{},
			Doing: "listing operators",
			Doc:   "The operator set that the node has pinned."},
		{Name: OperatorChain, Method: get, Path: "/v1/operators/chain", Who: append(readers(), Approver), Query: ChainQuery{}, Response: GovernChain{},
			Doing: "fetching the changes of the operators",
			Doc:   "The signed changes of the operator set after a given number. The caller verifies them."},
		{Name: OperatorGovern, Method: post, Path: "/v1/operators/govern", Who: operators(), Request: GovernRequest{}, Response: Ceremony{}, Changes: true,
			Doing: "opening the ceremony",
			Doc:   "Opens a govern ceremony: operators, approvals needed, policy."},
		{Name: OperatorMade, Method: get, Path: "/v1/operators/made", Who: readers(), Query: MadeQuery{}, Response: Made{},
			Doing: "asking what the operator made",
			Doc:   "The clients, join tokens, pending deletions and members that an operator made, or all former operators."},
		{Name: OperatorAccept, Method: post, Path: "/v1/operators/accept", Who: operators(), Request: AcceptRequest{}, Response: Ack{}, Changes: true,
			Doing: "accepting it",
			Doc:   "Lets a former operator's client or pending deletion stand, in the caller's name. The status no longer warns of it."},
		{Name: PolicyShow, Method: get, Path: "/v1/policy", Who: known(), Response: Policy{},
			Doing: "asking for the policy",
			Doc:   "The policy for all keys and sharings."},
		{Name: ClientList, Method: get, Path: "/v1/clients", Who: readers(), Response: Clients{},
			Doing: "listing clients",
			Doc:   "The users, auditors and approvers."},
		{Name: ClientAdd, Method: post, Path: "/v1/clients", Who: operators(), Request: ClientAddRequest{}, Response: Client{}, Changes: true,
			Doing: "adding the client",
			Doc:   "Adds a user, an auditor or an approver."},
		{Name: ClientSet, Method: post, Path: "/v1/clients/set", Who: operators(), Request: ClientSetRequest{}, Response: ClientChange{}, Changes: true,
			Doing: "changing the client's rights",
			Doc:   "Changes the prefixes and verbs of a user, and keeps its limits."},
		{Name: ClientRemove, Method: post, Path: "/v1/clients/remove", Who: operators(), Request: ClientRemoveRequest{}, Response: Ack{}, Changes: true,
			Doing: "removing the client",
			Doc:   "Removes a client and cuts its connections."},
		{Name: ClientLimit, Method: post, Path: "/v1/clients/limit", Who: operators(), Request: ClientLimitRequest{}, Response: Client{}, Changes: true,
			Doing: "setting the limit",
			Doc:   "Limits how often and at which hours a client uses a key, or the keys under a prefix."},
		{Name: ClientUnlimit, Method: post, Path: "/v1/clients/unlimit", Who: operators(), Request: ClientUnlimitRequest{}, Response: Client{}, Changes: true,
			Doing: "removing the limit",
			Doc:   "Removes a limit of a client."},
		{Name: AuditList, Method: get, Path: "/v1/audit", Who: readers(), Query: AuditQuery{}, Response: Audit{},
			Doing: "fetching audit records",
			Doc:   "The audit records, hash-chained, oldest first."},
	}
}

// The names of the routes for devices.
const (
	DeviceList       = "device.list"
	DeviceInfo       = "device.info"
	DeviceReplace    = "device.replace"
	DeviceWipe       = "device.wipe"
	DeviceRetire     = "device.retire"
	DeviceAside      = "device.aside"
	DeviceReseal     = "device.reseal"
	DevicePINChange  = "device.pin-change"
	DevicePINUnblock = "device.pin-unblock"
)

func deviceRoutes() []Route {
	return []Route{
		{Name: DeviceList, Method: get, Path: "/v1/devices", Who: readers(), Response: Devices{},
			Doing: "listing devices",
			Doc:   "The members' devices as they last reported."},
		{Name: DeviceInfo, Method: get, Path: "/v1/device", Who: readers(), Query: DeviceQuery{}, Response: DeviceDetails{},
			Doing: "asking for the device",
			Doc:   "What a node says about its device now."},
		{Name: DeviceReplace, Method: post, Path: "/v1/device/replace", Who: operators(), Request: ReplaceRequest{}, Response: Ceremony{}, Changes: true,
			Doing: "opening the ceremony",
			Doc:   "Opens a provision ceremony for the blank device of a node. Refused where the device has the DKEK."},
		{Name: DeviceWipe, Method: post, Path: "/v1/device/wipe", Who: []Who{Operator, Socket}, Request: WipeRequest{}, Response: Ack{}, Changes: true,
			Doing: "wiping the device",
			Doc: "Erases a device, by an order that an operator signed. On the socket it needs no signature, and erases the node's own device only. " +
				"Refused where the device holds a key not proven elsewhere."},
		{Name: DeviceRetire, Method: post, Path: "/v1/device/retire", Who: operators(), Request: RetireRequest{}, Response: Ack{}, Changes: true,
			Doing: "retiring the device",
			Doc:   "Records that a device which left with the DKEK was wiped or destroyed, or that it is lost."},
		{Name: DeviceAside, Method: post, Path: "/v1/device/aside", Who: operators(), Request: AsideRequest{}, Response: Ack{}, Changes: true,
			Doing: "dealing with the object that is kept aside",
			Doc:   "Adopts or deletes an object that was kept aside, by an order that an operator signed."},
		{Name: DeviceReseal, Method: post, Path: "/v1/device/reseal", Who: local(), Secrets: []string{"present seal secret", "new seal secret"},
			Response: Ack{}, Changes: true, Doing: "sealing under the new secret",
			Doc: "Seals the node's key, share and software device under a new seal secret."},
		{Name: DevicePINChange, Method: post, Path: "/v1/device/pin/change", Who: local(), Secrets: []string{"present PIN", "new PIN"},
			Response: Ack{}, Changes: true, Doing: "changing the PIN",
			Doc: "Changes the PIN of the node's device."},
		{Name: DevicePINUnblock, Method: post, Path: "/v1/device/pin/unblock", Who: local(), Secrets: []string{"SO-PIN", "new PIN"},
			Response: Ack{}, Changes: true, Doing: "unblocking the PIN",
			Doc: "Sets a new PIN with the SO-PIN, and restores all tries. Where one of the two is empty, the node uses the one that it reads or derives " +
				"itself."},
	}
}

// The names of the routes for the DKEK and ceremonies.
const (
	DKEKStatus      = "dkek.status"
	DKEKCreate      = "dkek.create"
	DKEKImport      = "dkek.import"
	SecretShares    = "secret.shares"
	DKEKReshare     = "dkek.reshare"
	DKEKRekey       = "dkek.rekey"
	DKEKRekeyCheck  = "dkek.rekey-check"
	DKEKDrill       = "dkek.drill"
	DKEKExport      = "dkek.export"
	SecretShareKey  = "secret.share-key"
	DKEKWritten     = "dkek.written"
	DKEKEscrow      = "dkek.escrow"
	EscrowFetch     = "dkek.escrow-file"
	CeremonyList    = "ceremony.list"
	CeremonyShow    = "ceremony.show"
	CeremonyApprove = "ceremony.approve"
	CeremonyDeny    = "ceremony.deny"

	CeremonyAttached = "ceremony.attached"
)

func ceremonyRoutes() []Route {
	return []Route{
		{Name: DKEKStatus, Method: get, Path: "/v1/dkek", Who: readers(), Response: DKEK{},
			Doing: "asking for the DKEK's state",
			Doc:   "The public state of the DKEK: sharing, epoch, holders and their shares' health."},
		{Name: DKEKCreate, Method: post, Path: "/v1/dkek/create", Who: operators(), Request: CreateDKEKRequest{}, Response: Ceremony{}, Changes: true,
			Doing: "opening the ceremony",
			Doc:   "Opens the ceremony that deals the DKEK and provisions every device."},
		{Name: DKEKImport, Method: post, Path: "/v1/dkek/import", Who: operators(), Request: ImportDKEKRequest{}, Response: Ceremony{}, Changes: true,
			Doing: "opening the ceremony",
			Doc:   "Opens the ceremony that deals a DKEK that exists already, from its share files, and provisions every device."},
		{Name: SecretShares, Method: post, Path: "/v1/secret/shares", Who: local(), Secrets: []string{"shares"}, Response: Ceremony{},
			Doing: "dealing the shares",
			Doc: "Gives the node its shares of a DKEK that is imported, or reshared from share files: 32 bytes each, one after the other, as many as were " +
				"approved for this node."},
		{Name: DKEKReshare, Method: post, Path: "/v1/dkek/reshare", Who: operators(), Request: ReshareRequest{}, Response: Ceremony{}, Changes: true,
			Doing: "opening the ceremony",
			Doc:   "Opens a ceremony that deals new shares of the same DKEK."},
		{Name: DKEKRekey, Method: post, Path: "/v1/dkek/rekey", Who: operators(), Request: RekeyRequest{}, Response: Ceremony{}, Changes: true,
			Doing: "opening the ceremony",
			Doc:   "Opens the ceremony that deals a new DKEK, which cannot be taken back, or the one that then wraps every key under it."},
		{Name: DKEKRekeyCheck, Method: post, Path: "/v1/dkek/rekey-check", Who: operators(), Request: RekeyHosts{}, Response: RekeyCheck{},
			Doing: "checking the members and their devices",
			Doc:   "Says what would block a rekey. It changes nothing but scratch devices, in which it tries a rewrap."},
		{Name: DKEKDrill, Method: post, Path: "/v1/dkek/drill", Who: operators(), Request: DrillRequest{}, Response: Ceremony{}, Changes: true,
			Doing: "opening the ceremony",
			Doc:   "Opens a drill, which proves the shares and a sample of the blobs on a scratch device."},
		{Name: DKEKExport, Method: post, Path: "/v1/dkek/export", Who: operators(), Request: ExportDKEKRequest{}, Response: Ceremony{}, Changes: true,
			Doing: "opening the ceremony",
			Doc:   "Opens the ceremony in which t holders each write a share file; t is the threshold."},
		{Name: SecretShareKey, Method: post, Path: "/v1/secret/share-key", Who: local(), Secrets: []string{"share key"}, Response: ShareFile{},
			Doing: "fetching the share file",
			Doc: "Gives the node the salt, key and IV that encrypt its share file of the open export. Answers with the file. The release is recorded " +
				"first."},
		{Name: DKEKWritten, Method: post, Path: "/v1/dkek/written", Who: local(), Request: WrittenRequest{}, Response: Ceremony{}, Changes: true,
			Doing: "recording the share file",
			Doc:   "Records that the node's share file is written, or at an escrow a person's file. The last one ends the export or escrow."},
		{Name: DKEKEscrow, Method: post, Path: "/v1/dkek/escrow", Who: operators(), Request: EscrowRequest{}, Response: Ceremony{}, Changes: true,
			Doing: "opening the ceremony",
			Doc:   "Opens the ceremony in which holders deal shares of the DKEK to people, each encrypted to its person's age key."},
		{Name: EscrowFetch, Method: post, Path: "/v1/dkek/escrow/file", Who: local(), Request: EscrowFileRequest{}, Response: EscrowFile{}, Changes: true,
			Doing: "fetching what the dealers have encrypted",
			Doc:   "Answers with a person's file of an approved escrow. The dealers' releases are recorded first."},
		{Name: CeremonyList, Method: get, Path: "/v1/ceremonies", Who: append(readers(), Approver), Query: CeremonyListQuery{}, Response: Ceremonies{},
			Doing: "listing ceremonies",
			Doc:   "The ceremonies, newest first, without their Open bytes; waits for a new one if asked to. An approver sees those under rules that name it."},
		{Name: CeremonyShow, Method: get, Path: "/v1/ceremony", Who: append(readers(), Approver), Query: CeremonyQuery{}, Response: Ceremony{},
			Doing: "asking for the ceremony",
			Doc:   "One ceremony with the exact bytes that operators sign; waits for a change if asked to."},
		{Name: CeremonyAttached, Method: get, Path: "/v1/ceremony/attached", Who: append(operators(), Approver), Query: AttachedQuery{},
			Response: Attached{}, Doing: "asking for the bytes to be signed",
			Doc: "The bytes that a request to sign has carried, while its ceremony is open."},
		{Name: CeremonyApprove, Method: post, Path: "/v1/ceremony/approve", Who: append(operators(), Approver), Request: CeremonySignRequest{},
			Response: Ceremony{}, Changes: true, Doing: "sending the approval",
			Doc: "Hands in a signature over a ceremony's Open. An operator may hand in anybody's, an approver only its own."},
		{Name: CeremonyDeny, Method: post, Path: "/v1/ceremony/deny", Who: append(operators(), Approver), Request: CeremonySignRequest{},
			Response: Ceremony{}, Changes: true,
			Doing: "denying the ceremony",
			Doc:   "Ends an open ceremony by the signature of an operator, or of an approver that the key's rule names."},
	}
}

// The names of the routes for managing keys.
const (
	KeyList          = "key.list"
	KeyShow          = "key.show"
	KeyLastUses      = "key.last-uses"
	KeyPublic        = "key.public"
	KeyCreate        = "key.create"
	KeyImport        = "key.import"
	KeyExport        = "key.export"
	KeyFetch         = "key.fetch"
	KeyRotate        = "key.rotate"
	KeyEnable        = "key.enable"
	KeyDisable       = "key.disable"
	KeyEnableMarked  = "key.enable-marked"
	KeyDisableMarked = "key.disable-marked"
	KeyDelete        = "key.delete"
	KeyUndelete      = "key.undelete"
	KeyLabels        = "key.labels"
	KeyDestroyExcept = "key.destroy-except"

	KeySchedule        = "key.schedule"
	KeySet             = "key.set"
	KeyCertificateShow = "key.certificate"
	KeyCertificateSet  = "key.certificate-set"
	KeyAttestationShow = "key.attestation"
	KeyAttestationAdd  = "key.attestation-add"
	KeyImportOpen      = "key.import-open"
	KeyImportSend      = "key.import-send"
)

func keyRoutes() []Route {
	return []Route{
		{Name: KeyList, Method: get, Path: "/v1/keys", Who: listers(), Verb: VerbList, Query: KeyListQuery{}, Response: Keys{},
			Doing: "listing keys",
			Doc:   "A page of the keys that the caller may see, by name."},
		{Name: KeyShow, Method: get, Path: "/v1/key", Who: listers(), Verb: VerbList, Query: KeyQuery{}, Response: Key{},
			Doing: "asking for the key",
			Doc:   "One key with its versions."},
		{Name: KeyLastUses, Method: get, Path: "/v1/key/last-uses", Who: []Who{Operator, User, Auditor}, Verb: VerbManage,
			Query: KeyQuery{}, Response: LastUses{},
			Doing: "asking who used the key",
			Doc:   "Who last used each version of a key, or one version. The node asks all members."},
		{Name: KeyPublic, Method: get, Path: "/v1/key/public", Who: listers(), Verb: VerbList, Query: KeyQuery{}, Response: PublicKey{},
			Doing: "asking for the public key",
			Doc:   "The public half of one version. AES keys have none and are refused with not_allowed."},
		{Name: KeyCreate, Method: post, Path: "/v1/keys", Who: users(), Verb: VerbCreate, Request: KeyCreateRequest{}, Response: Key{}, Changes: true,
			Doing: "making the key",
			Doc:   "Makes a key. The answer comes when it is committed and proven."},
		{Name: KeyImport, Method: post, Path: "/v1/key/import", Who: operators(), Request: KeyImportRequest{}, Response: Key{}, Changes: true,
			Doing: "importing the key",
			Doc:   "Takes over a key that was wrapped under the cluster's DKEK elsewhere. The answer comes when it is committed and proven."},
		{Name: KeyImportOpen, Method: post, Path: "/v1/key/import/open", Who: operators(), Request: PrivateImportRequest{}, Response: Ceremony{},
			Changes: true, Doing: "opening the ceremony",
			Doc: "Opens the ceremony that imports private keys which are not wrapped. It names the one node that gets them, with a key to encrypt them to."},
		{Name: KeyImportSend, Method: post, Path: "/v1/key/import/keys", Who: operators(), Request: PrivateKeysRequest{}, Response: Ceremony{},
			Doing: "sending the keys",
			Doc:   "Hands the encrypted keys to that node. It imports them when the ceremony is approved, and then ends it."},
		{Name: KeyExport, Method: post, Path: "/v1/key/export", Who: operators(), Request: KeyExportRequest{}, Response: Ceremony{}, Changes: true,
			Doing: "opening the ceremony",
			Doc:   "Opens the ceremony that lets one version of a key out, wrapped under the DKEK."},
		{Name: KeyFetch, Method: post, Path: "/v1/key/export/file", Who: operators(), Request: KeyFileRequest{}, Response: KeyFile{}, Changes: true,
			Doing: "fetching the wrapped key",
			Doc:   "Hands out the file of an approved export to the operator who opened it, until the export expires. Each fetch is recorded first."},
		{Name: KeyRotate, Method: post, Path: "/v1/key/rotate", Who: users(), Verb: VerbRotate, Request: KeyRequest{}, Response: Key{}, Changes: true,
			Doing: "adding a version",
			Doc:   "Adds a version and makes it the newest."},
		{Name: KeySchedule, Method: post, Path: "/v1/key/schedule", Who: users(), Verb: VerbRotate, Request: KeyScheduleRequest{}, Response: Key{},
			Changes: true, Doing: "setting the schedule",
			Doc: "Sets or ends the schedule on which a key is rotated."},
		{Name: KeySet, Method: post, Path: "/v1/key/set", Who: operators(), Request: KeySetRequest{}, Response: Ceremony{}, Changes: true,
			Doing: "opening the ceremony",
			Doc:   "Opens the ceremony that changes the named clients or the copies of a key. The operators approve it, and the approvers of its rule."},
		{Name: KeyCertificateShow, Method: get, Path: "/v1/key/certificate", Who: listers(), Verb: VerbList, Query: KeyQuery{}, Response: Certificate{},
			Doing: "asking for the certificate",
			Doc:   "The certificate chain of one version."},
		{Name: KeyCertificateSet, Method: post, Path: "/v1/key/certificate", Who: users(), Verb: VerbManage, Request: KeyCertificateRequest{},
			Response: Key{}, Changes: true, Doing: "storing the certificate",
			Doc: "Replaces or removes the certificate chain of one version. A chain that is out of order or for another key is refused."},
		{Name: KeyAttestationShow, Method: get, Path: "/v1/key/attestation", Who: listers(), Verb: VerbList,
			Query: KeyQuery{}, Response: Attestation{}, Doing: "asking for the attestation",
			Doc: "What a device signed when it made one version, with its certificates, or why there is no statement."},
		{Name: KeyAttestationAdd, Method: post, Path: "/v1/key/attestation", Who: operators(),
			Request: KeyAttestationRequest{}, Response: Key{}, Changes: true, Doing: "storing the attestation",
			Doc: "Adds a device's statement to an imported version. It replaces none, and the node does not verify it."},
		{Name: KeyEnable, Method: post, Path: "/v1/key/enable", Who: users(), Verb: VerbManage, Request: KeyRequest{}, Response: Key{}, Changes: true,
			Doing: "enabling the key",
			Doc:   "Lets disabled versions be used again."},
		{Name: KeyDisable, Method: post, Path: "/v1/key/disable", Who: users(), Verb: VerbManage, Request: KeyRequest{}, Response: Key{}, Changes: true,
			Doing: "disabling the key",
			Doc:   "Keeps versions from being used."},
		{Name: KeyEnableMarked, Method: post, Path: "/v1/key/enable-marked", Who: users(), Verb: VerbManage, Request: KeyMarkRequest{}, Response: Key{},
			Changes: true, Doing: "enabling the marked versions",
			Doc: "Enables only the versions that have this mark. It is no error if none has."},
		{Name: KeyDisableMarked, Method: post, Path: "/v1/key/disable-marked", Who: users(), Verb: VerbManage, Request: KeyMarkRequest{}, Response: Key{},
			Changes: true, Doing: "disabling the key with a mark",
			Doc: "Disables versions, and marks those that were enabled. " +
				"Any other disabling clears the mark, as do enabling, a deletion, a restore and a recovery."},
		{Name: KeyDelete, Method: post, Path: "/v1/key/delete", Who: users(), Verb: VerbManage, Request: KeyDeleteRequest{}, Response: Key{}, Changes: true,
			Doing: "deleting the key",
			Doc:   "Starts the wait after which versions are destroyed everywhere."},
		{Name: KeyUndelete, Method: post, Path: "/v1/key/undelete", Who: users(), Verb: VerbManage, Request: KeyRequest{}, Response: Key{}, Changes: true,
			Doing: "calling the deletion off",
			Doc:   "Cancels a pending deletion."},
		{Name: KeyLabels, Method: post, Path: "/v1/key/labels", Who: users(), Verb: VerbManage, Request: KeyLabelsRequest{}, Response: Key{}, Changes: true,
			Doing: "replacing the labels",
			Doc:   "Replaces the labels of a key."},
		{Name: KeyDestroyExcept, Method: post, Path: "/v1/key/destroy-except", Who: operators(), Request: DestroyExceptRequest{},
			Response: Key{}, Changes: true, Doing: "waiving the confirmation",
			Doc: "Marks a version as destroyed except on nodes that will not confirm it."},
	}
}

// The names of the routes for approvals for keys.
const (
	KeyRuleList = "key.rules"
	KeyRuleSet  = "key.rule"
	KeyUses     = "key.request"
)

func ruleRoutes() []Route {
	return []Route{
		{Name: KeyRuleList, Method: get, Path: "/v1/key/rules", Who: append(readers(), Approver), Query: KeyRuleQuery{}, Response: KeyRules{},
			Doing: "asking for the rules",
			Doc:   "The rules of keys that need approvals."},
		{Name: KeyRuleSet, Method: post, Path: "/v1/key/rule", Who: operators(), Request: KeyRuleRequest{}, Response: Ceremony{}, Changes: true,
			Doing: "opening the ceremony",
			Doc:   "Opens the ceremony that changes the rule of a key. The present rule says who approves it; without one, the operators do."},
		{Name: KeyUses, Method: post, Path: "/v1/key/request", Who: users(), Request: KeyUsesRequest{}, Response: Ceremony{}, Changes: true,
			Doing: "opening the ceremony",
			Doc: "Opens a ceremony that permits the caller a number of uses of a key that needs approvals, or answers with the open one that asks for the " +
				"same. A single use opens its own ceremony."},
	}
}

// The names of the routes for using keys.
const (
	KeySign    = "key.sign"
	KeyVerify  = "key.verify"
	KeyEncrypt = "key.encrypt"
	KeyDecrypt = "key.decrypt"
	KeyDerive  = "key.derive"
	KeyMAC     = "key.mac"
	Random     = "random"
)

func useRoutes() []Route {
	return []Route{
		{Name: KeySign, Method: post, Path: "/v1/key/sign", Who: users(), Verb: VerbSign, Request: SignRequest{}, Response: SignResponse{},
			Doing: "signing",
			Doc:   "Signs digests, or whole messages for Ed25519."},
		{Name: KeyVerify, Method: post, Path: "/v1/key/verify", Who: users(), Verb: VerbVerify, Request: VerifyRequest{}, Response: VerifyResponse{},
			Doing: "verifying",
			Doc:   "Checks a signature under the replicated public key."},
		{Name: KeyEncrypt, Method: post, Path: "/v1/key/encrypt", Who: users(), Verb: VerbEncrypt, Request: EncryptRequest{}, Response: EncryptResponse{},
			Doing: "encrypting",
			Doc:   "Encrypts: AES-GCM in the device, RSA-OAEP under the public key."},
		{Name: KeyDecrypt, Method: post, Path: "/v1/key/decrypt", Who: users(), Verb: VerbDecrypt, Request: DecryptRequest{}, Response: DecryptResponse{},
			Doing: "decrypting",
			Doc:   "Decrypts."},
		{Name: KeyDerive, Method: post, Path: "/v1/key/derive", Who: users(), Verb: VerbDerive, Request: DeriveRequest{}, Response: DeriveResponse{},
			Doing: "agreeing on the secret",
			Doc:   "Agrees with a peer's public key by ECDH."},
		{Name: KeyMAC, Method: post, Path: "/v1/key/mac", Who: users(), Verb: VerbMAC, Request: MACRequest{}, Response: MACResponse{},
			Doing: "making the MAC",
			Doc:   "Computes an AES-CMAC or an HMAC."},
		{Name: Random, Method: get, Path: "/v1/random", Who: users(), Verb: VerbRandom, Query: RandomQuery{}, Response: RandomResponse{},
			Doing: "fetching random bytes",
			Doc:   "Random bytes from the device's own generator."},
	}
}
