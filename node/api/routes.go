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
func local() []Who     { return []Who{Socket} }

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
		{Name: WhoAmI, Method: get, Path: "/v1/whoami", Who: known(), Response: Identity{},
			Doc: "What the cluster knows about the caller."},
	}
}

func clusterRoutes() []Route {
	return []Route{
		{Name: ClusterShow, Method: get, Path: "/v1/cluster", Who: known(), Response: Cluster{},
			Doc: "The cluster's identity and its members' addresses and fingerprints. Clients refresh their cluster file from it."},
		{Name: ClusterSuccessions, Method: get, Path: "/v1/cluster/successions", Who: []Who{Anyone}, Response: Successions{},
			Doc: "How the members' present keys follow from their former ones, signed by the former ones."},
		{Name: ClusterStatus, Method: get, Path: "/v1/status", Who: readers(), Response: Status{},
			Doc: "All that the node knows about the cluster and itself; works sealed and without a quorum."},
		{Name: ClusterInit, Method: post, Path: "/v1/cluster/init", Who: local(), Request: InitRequest{}, Response: InitResponse{}, Changes: true,
			Doc: "Makes a cluster of this one node and pins its first operator set."},
		{Name: ClusterJoin, Method: post, Path: "/v1/cluster/join", Who: local(), Request: JoinRequest{}, Response: JoinResponse{}, Changes: true,
			Doc: "Makes this node join a cluster by a token."},
		{Name: ClusterRotate, Method: post, Path: "/v1/cluster/rotate-key", Who: local(), Request: RotateNodeKeyRequest{}, Response: RotateNodeKeyResponse{}, Changes: true,
			Doc: "Gives this node a new key. Refused while a ceremony involves the node, and while a member does not know of its previous rotation."},
		{Name: ClusterReconnect, Method: post, Path: "/v1/cluster/reconnect", Who: local(), Request: ReconnectRequest{}, Response: ReconnectResponse{},
			Doc: "Tells this node the new addresses of other members, after members moved and do not find each other. Needs no quorum, and can be repeated."},
		{Name: ClusterBackup, Method: get, Path: "/v1/cluster/backup", Who: []Who{Operator, Socket},
			Doc: "A backup file of the newest state, signed by the node: docs/format.md says what is in it. Refused without a quorum."},
		{Name: ClusterPlan, Method: post, Path: "/v1/cluster/plan", Who: []Who{Operator, Socket}, Request: IncarnationPlanRequest{}, Response: IncarnationPlan{},
			Doc: "Makes the plan for going on after a program that embeds the node has put its log back to an earlier state. Changes nothing."},
		{Name: ClusterGoOn, Method: post, Path: "/v1/cluster/go-on", Who: []Who{Operator, Socket}, Request: IncarnationRequest{}, Response: Ack{}, Changes: true,
			Doc: "Begins the new incarnation of a plan that enough operators have signed."},
		{Name: MemberList, Method: get, Path: "/v1/members", Who: readers(), Response: Members{},
			Doc: "The members."},
		{Name: MemberRemove, Method: post, Path: "/v1/members/remove", Who: operators(), Request: MemberRemoveRequest{}, Response: Ack{}, Changes: true,
			Doc: "Removes a member and cuts its connections. Refused where fewer holders than the threshold would remain, where those that answer would be no majority, or where too few of them have a readable share."},
		{Name: MemberLeave, Method: post, Path: "/v1/members/leave", Who: operators(), Request: MemberLeaveRequest{}, Response: Ack{}, Changes: true,
			Doc: "Makes the node that is asked leave the cluster, by the same rules as a removal."},
		{Name: TokenList, Method: get, Path: "/v1/tokens", Who: readers(), Response: Tokens{},
			Doc: "The join tokens. The cluster never knows their secrets."},
		{Name: TokenCreate, Method: post, Path: "/v1/tokens", Who: operators(), Request: TokenCreateRequest{}, Response: Token{}, Changes: true,
			Doc: "Registers a join token by the fingerprint of its public key."},
		{Name: TokenRemove, Method: post, Path: "/v1/tokens/remove", Who: operators(), Request: TokenRemoveRequest{}, Response: Ack{}, Changes: true,
			Doc: "Revokes a join token."},
		{Name: SecretSeal, Method: post, Path: "/v1/secret/seal", Who: local(), Secrets: []string{"seal secret"}, Response: Health{},
			Doc: "Gives a sealed node its seal secret. A node that is not sealed compares it with its own, and records that there is a copy."},
		{Name: SecretPIN, Method: post, Path: "/v1/secret/pin", Who: local(), Secrets: []string{"PIN"}, Response: Health{},
			Doc: "Gives the node the PIN of its device. It is sent to the device once."},
		{Name: SecretSOPIN, Method: post, Path: "/v1/secret/so-pin", Who: local(), Secrets: []string{"SO-PIN"}, Response: Health{},
			Doc: "Gives the node the SO-PIN for the next provision; it is wiped afterwards."},
	}
}

func peopleRoutes() []Route {
	return []Route{
		{Name: OperatorList, Method: get, Path: "/v1/operators", Who: readers(), Response: OperatorSet{},
			Doc: "The operator set that the node has pinned."},
		{Name: OperatorChain, Method: get, Path: "/v1/operators/chain", Who: readers(), Query: ChainQuery{}, Response: GovernChain{},
			Doc: "The signed changes of the operator set after a given number. The caller verifies them."},
		{Name: OperatorGovern, Method: post, Path: "/v1/operators/govern", Who: operators(), Request: GovernRequest{}, Response: Ceremony{}, Changes: true,
			Doc: "Opens a govern ceremony: operators, approvals needed, policy."},
		{Name: PolicyShow, Method: get, Path: "/v1/policy", Who: known(), Response: Policy{},
			Doc: "The policy for all keys and sharings."},
		{Name: ClientList, Method: get, Path: "/v1/clients", Who: readers(), Response: Clients{},
			Doc: "The users and auditors."},
		{Name: ClientAdd, Method: post, Path: "/v1/clients", Who: operators(), Request: ClientAddRequest{}, Response: Client{}, Changes: true,
			Doc: "Adds a user or an auditor."},
		{Name: ClientRemove, Method: post, Path: "/v1/clients/remove", Who: operators(), Request: ClientRemoveRequest{}, Response: Ack{}, Changes: true,
			Doc: "Removes a client and cuts its connections."},
		{Name: ClientLimit, Method: post, Path: "/v1/clients/limit", Who: operators(), Request: ClientLimitRequest{}, Response: Client{}, Changes: true,
			Doc: "Limits how often and at which hours a client uses a key, or the keys under a prefix."},
		{Name: ClientUnlimit, Method: post, Path: "/v1/clients/unlimit", Who: operators(), Request: ClientUnlimitRequest{}, Response: Client{}, Changes: true,
			Doc: "Removes a limit of a client."},
		{Name: AuditList, Method: get, Path: "/v1/audit", Who: readers(), Query: AuditQuery{}, Response: Audit{},
			Doc: "The audit records, hash-chained, oldest first."},
	}
}

func deviceRoutes() []Route {
	return []Route{
		{Name: DeviceList, Method: get, Path: "/v1/devices", Who: readers(), Response: Devices{},
			Doc: "The members' devices as they last reported."},
		{Name: DeviceInfo, Method: get, Path: "/v1/device", Who: readers(), Query: DeviceQuery{}, Response: DeviceDetails{},
			Doc: "What a node says about its device now."},
		{Name: DeviceReplace, Method: post, Path: "/v1/device/replace", Who: operators(), Request: ReplaceRequest{}, Response: Ceremony{}, Changes: true,
			Doc: "Opens a provision ceremony for the blank device of a node. Refused where the device has the DKEK."},
		{Name: DeviceWipe, Method: post, Path: "/v1/device/wipe", Who: []Who{Operator, Socket}, Request: WipeRequest{}, Response: Ack{}, Changes: true,
			Doc: "Erases a device, by an order that an operator signed. On the socket it needs no signature, and erases the node's own device only. Refused where the device holds a key not proven elsewhere."},
		{Name: DeviceAside, Method: post, Path: "/v1/device/aside", Who: operators(), Request: AsideRequest{}, Response: Ack{}, Changes: true,
			Doc: "Adopts or deletes an object that was kept aside, by an order that an operator signed."},
		{Name: DeviceReseal, Method: post, Path: "/v1/device/reseal", Who: local(), Secrets: []string{"present seal secret", "new seal secret"}, Response: Ack{}, Changes: true,
			Doc: "Seals the node's key, share and software device under a new seal secret."},
		{Name: DevicePINChange, Method: post, Path: "/v1/device/pin/change", Who: local(), Secrets: []string{"present PIN", "new PIN"}, Response: Ack{}, Changes: true,
			Doc: "Changes the PIN of the node's device."},
		{Name: DevicePINUnblock, Method: post, Path: "/v1/device/pin/unblock", Who: local(), Secrets: []string{"SO-PIN", "new PIN"}, Response: Ack{}, Changes: true,
			Doc: "Sets a new PIN with the SO-PIN, and restores all tries. Where one of the two is empty, the node uses the one that it reads or derives itself."},
	}
}

func ceremonyRoutes() []Route {
	return []Route{
		{Name: DKEKStatus, Method: get, Path: "/v1/dkek", Who: readers(), Response: DKEK{},
			Doc: "The public state of the DKEK: sharing, epoch, holders and their shares' health."},
		{Name: DKEKCreate, Method: post, Path: "/v1/dkek/create", Who: operators(), Request: CreateDKEKRequest{}, Response: Ceremony{}, Changes: true,
			Doc: "Opens the ceremony that deals the DKEK and provisions every device."},
		{Name: DKEKImport, Method: post, Path: "/v1/dkek/import", Who: operators(), Request: ImportDKEKRequest{}, Response: Ceremony{}, Changes: true,
			Doc: "Opens the ceremony that deals a DKEK that exists already, from its share files, and provisions every device."},
		{Name: SecretShares, Method: post, Path: "/v1/secret/shares", Who: local(), Secrets: []string{"shares"}, Response: Ceremony{},
			Doc: "Gives the node its shares of a DKEK that is imported, or reshared from share files: 32 bytes each, one after the other, as many as were approved for this node."},
		{Name: DKEKReshare, Method: post, Path: "/v1/dkek/reshare", Who: operators(), Request: ReshareRequest{}, Response: Ceremony{}, Changes: true,
			Doc: "Opens a ceremony that deals new shares of the same DKEK."},
		{Name: DKEKDrill, Method: post, Path: "/v1/dkek/drill", Who: operators(), Request: DrillRequest{}, Response: Ceremony{}, Changes: true,
			Doc: "Opens a drill, which proves the shares and a sample of the blobs on a scratch device."},
		{Name: DKEKExport, Method: post, Path: "/v1/dkek/export", Who: operators(), Request: ExportDKEKRequest{}, Response: Ceremony{}, Changes: true,
			Doc: "Opens the ceremony in which t holders each write a share file; t is the threshold."},
		{Name: SecretShareKey, Method: post, Path: "/v1/secret/share-key", Who: local(), Secrets: []string{"share key"}, Response: ShareFile{},
			Doc: "Gives the node the salt, key and IV that encrypt its share file of the open export. Answers with the file. The release is recorded first."},
		{Name: DKEKWritten, Method: post, Path: "/v1/dkek/written", Who: local(), Request: WrittenRequest{}, Response: Ceremony{}, Changes: true,
			Doc: "Records that the node's share file is written, or at an escrow a person's file. The last one ends the export or escrow."},
		{Name: DKEKEscrow, Method: post, Path: "/v1/dkek/escrow", Who: operators(), Request: EscrowRequest{}, Response: Ceremony{}, Changes: true,
			Doc: "Opens the ceremony in which holders deal shares of the DKEK to people, each encrypted to its person's age key."},
		{Name: EscrowFetch, Method: post, Path: "/v1/dkek/escrow/file", Who: local(), Request: EscrowFileRequest{}, Response: EscrowFile{}, Changes: true,
			Doc: "Answers with a person's file of an approved escrow. The dealers' releases are recorded first."},
		{Name: CeremonyList, Method: get, Path: "/v1/ceremonies", Who: readers(), Query: CeremonyListQuery{}, Response: Ceremonies{},
			Doc: "The ceremonies, newest first, without their Open bytes."},
		{Name: CeremonyShow, Method: get, Path: "/v1/ceremony", Who: readers(), Query: CeremonyQuery{}, Response: Ceremony{},
			Doc: "One ceremony with the exact bytes that operators sign; waits for a change if asked to."},
		{Name: CeremonyApprove, Method: post, Path: "/v1/ceremony/approve", Who: operators(), Request: CeremonySignRequest{}, Response: Ceremony{}, Changes: true,
			Doc: "Hands in an operator's signature over a ceremony's Open. The signature counts, not the caller."},
		{Name: CeremonyDeny, Method: post, Path: "/v1/ceremony/deny", Who: operators(), Request: CeremonySignRequest{}, Response: Ceremony{}, Changes: true,
			Doc: "Ends an open ceremony by an operator's signature."},
	}
}

func keyRoutes() []Route {
	return []Route{
		{Name: KeyList, Method: get, Path: "/v1/keys", Who: []Who{Operator, User, Auditor}, Verb: VerbList, Query: KeyListQuery{}, Response: Keys{},
			Doc: "A page of the keys that the caller may see, by name."},
		{Name: KeyShow, Method: get, Path: "/v1/key", Who: []Who{Operator, User, Auditor}, Verb: VerbList, Query: KeyQuery{}, Response: Key{},
			Doc: "One key with its versions."},
		{Name: KeyPublic, Method: get, Path: "/v1/key/public", Who: []Who{Operator, User, Auditor}, Verb: VerbList, Query: KeyQuery{}, Response: PublicKey{},
			Doc: "The public half of one version. AES keys have none and are refused with not_allowed."},
		{Name: KeyCreate, Method: post, Path: "/v1/keys", Who: users(), Verb: VerbCreate, Request: KeyCreateRequest{}, Response: Key{}, Changes: true,
			Doc: "Makes a key. The answer comes when it is committed and proven."},
		{Name: KeyImport, Method: post, Path: "/v1/key/import", Who: operators(), Request: KeyImportRequest{}, Response: Key{}, Changes: true,
			Doc: "Takes over a key that was wrapped under the cluster's DKEK elsewhere. The answer comes when it is committed and proven."},
		{Name: KeyExport, Method: post, Path: "/v1/key/export", Who: operators(), Request: KeyExportRequest{}, Response: Ceremony{}, Changes: true,
			Doc: "Opens the ceremony that lets one version of a key out, wrapped under the DKEK."},
		{Name: KeyFetch, Method: post, Path: "/v1/key/export/file", Who: operators(), Request: KeyFileRequest{}, Response: KeyFile{}, Changes: true,
			Doc: "Hands out the file of an approved export to the operator who opened it, until the export expires. Each fetch is recorded first."},
		{Name: KeyRotate, Method: post, Path: "/v1/key/rotate", Who: users(), Verb: VerbRotate, Request: KeyRequest{}, Response: Key{}, Changes: true,
			Doc: "Adds a version and makes it the newest."},
		{Name: KeyEnable, Method: post, Path: "/v1/key/enable", Who: users(), Verb: VerbManage, Request: KeyRequest{}, Response: Key{}, Changes: true,
			Doc: "Lets disabled versions be used again."},
		{Name: KeyDisable, Method: post, Path: "/v1/key/disable", Who: users(), Verb: VerbManage, Request: KeyRequest{}, Response: Key{}, Changes: true,
			Doc: "Keeps versions from being used."},
		{Name: KeyDelete, Method: post, Path: "/v1/key/delete", Who: users(), Verb: VerbManage, Request: KeyDeleteRequest{}, Response: Key{}, Changes: true,
			Doc: "Starts the wait after which versions are destroyed everywhere."},
		{Name: KeyUndelete, Method: post, Path: "/v1/key/undelete", Who: users(), Verb: VerbManage, Request: KeyRequest{}, Response: Key{}, Changes: true,
			Doc: "Cancels a pending deletion."},
		{Name: KeyLabels, Method: post, Path: "/v1/key/labels", Who: users(), Verb: VerbManage, Request: KeyLabelsRequest{}, Response: Key{}, Changes: true,
			Doc: "Replaces the labels of a key."},
		{Name: KeyDestroyExcept, Method: post, Path: "/v1/key/destroy-except", Who: operators(), Request: DestroyExceptRequest{}, Response: Key{}, Changes: true,
			Doc: "Marks a version as destroyed except on nodes that will not confirm it."},
	}
}

func useRoutes() []Route {
	return []Route{
		{Name: KeySign, Method: post, Path: "/v1/key/sign", Who: users(), Verb: VerbSign, Request: SignRequest{}, Response: SignResponse{},
			Doc: "Signs digests, or whole messages for Ed25519."},
		{Name: KeyVerify, Method: post, Path: "/v1/key/verify", Who: users(), Verb: VerbVerify, Request: VerifyRequest{}, Response: VerifyResponse{},
			Doc: "Checks a signature under the replicated public key."},
		{Name: KeyEncrypt, Method: post, Path: "/v1/key/encrypt", Who: users(), Verb: VerbEncrypt, Request: EncryptRequest{}, Response: EncryptResponse{},
			Doc: "Encrypts: AES-GCM in the device, RSA-OAEP under the public key."},
		{Name: KeyDecrypt, Method: post, Path: "/v1/key/decrypt", Who: users(), Verb: VerbDecrypt, Request: DecryptRequest{}, Response: DecryptResponse{},
			Doc: "Decrypts."},
		{Name: KeyDerive, Method: post, Path: "/v1/key/derive", Who: users(), Verb: VerbDerive, Request: DeriveRequest{}, Response: DeriveResponse{},
			Doc: "Agrees with a peer's public key by ECDH."},
		{Name: KeyMAC, Method: post, Path: "/v1/key/mac", Who: users(), Verb: VerbMAC, Request: MACRequest{}, Response: MACResponse{},
			Doc: "Computes an AES-CMAC."},
		{Name: Random, Method: get, Path: "/v1/random", Who: users(), Verb: VerbRandom, Query: RandomQuery{}, Response: RandomResponse{},
			Doc: "Random bytes from the device's own generator."},
	}
}
