package api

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
	ClusterBackupCheck   = "cluster.backup-check"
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

	ClusterInherit     = "cluster.inherit"
	ClusterInheritance = "cluster.inheritance"
)

// clusterRoutes returns the routes for membership, backups, recovery and a node's secrets. See [Route] for the fields.
//
// The seal secret encrypts a node's secrets on disk, and a node that is waiting for it is called sealed. A succession
// is a statement in which a member's previous node key signs its replacement.
func clusterRoutes() []Route {
	return []Route{
		{Name: ClusterShow, Method: get, Path: "/v1/cluster", Who: append(userAndReaderRoles(), Approver, Fetcher),
			Response: Cluster{}, Doing: "asking for the members",
			Doc: "The cluster's identity and its members' addresses and fingerprints. Clients refresh their cluster file from it."},
		{Name: ClusterSuccessions, Method: get, Path: "/v1/cluster/successions", Who: []Who{Anyone},
			Response: Successions{}, Doing: "asking how the members' keys have changed",
			Doc: "How the members' present keys follow from their former ones, signed by the former ones."},
		{Name: ClusterStatus, Method: get, Path: "/v1/status", Who: readerRoles(), Response: Status{},
			Doing: "asking for the status",
			Doc:   "All that the node knows about the cluster and itself; works sealed and without a quorum."},
		{Name: ClusterInit, Method: post, Path: "/v1/cluster/init", Who: socketOnly(),
			Request: InitRequest{}, Response: InitResponse{}, Changes: true, Doing: "making the cluster",
			Doc: "Makes a cluster of this one node and pins its first operator set."},
		{Name: ClusterJoin, Method: post, Path: "/v1/cluster/join", Who: socketOnly(),
			Request: JoinRequest{}, Response: JoinResponse{}, Changes: true, Doing: "joining",
			Doc: "Makes this node join a cluster by a token."},
		{Name: ClusterRotate, Method: post, Path: "/v1/cluster/rotate-key", Who: socketOnly(),
			Request: RotateNodeKeyRequest{}, Response: RotateNodeKeyResponse{}, Changes: true,
			Doing: "rotating the node's key",
			Doc:   "Gives this node a new key. Refused while a ceremony involves the node, and while a member does not know of its previous rotation."},
		{Name: ClusterReconnect, Method: post, Path: "/v1/cluster/reconnect", Who: socketOnly(),
			Request: ReconnectRequest{}, Response: ReconnectResponse{}, Doing: "looking for members there",
			Doc: "Tells this node the new addresses of other members, after members moved and do not find each other. Needs no quorum, and can be " +
				"repeated."},
		{Name: ClusterBackup, Method: get, Path: "/v1/cluster/backup", Who: []Who{Operator, Socket, Fetcher},
			Doing: "fetching the backup",
			Doc:   "A backup file of the newest state, signed by the node: docs/format.md says what is in it. Refused without a quorum."},
		{Name: ClusterBackupConfirm, Method: post, Path: "/v1/cluster/backup/confirm",
			Who: []Who{Operator, Socket, Fetcher}, Request: BackupConfirmRequest{}, Response: Ack{},
			Doing: "confirming the backup",
			Doc: "Tells the node that sent a backup that the file is stored and verified. A backup that was fetched with the header " +
				HeaderWillConfirm + " counts only from then on."},
		{Name: ClusterBackupCheck, Method: post, Path: "/v1/cluster/backup/check",
			Who: []Who{Operator, Socket, Fetcher}, Request: BackupCheckRequest{}, Response: BackupCheck{},
			Doing: "comparing the backup with the cluster",
			Doc: "Reports whether a backup is behind the newest state, so that the caller should fetch another one. " +
				"Refused without a quorum."},
		{Name: ClusterPlan, Method: post, Path: "/v1/cluster/plan", Who: []Who{Operator, Socket},
			Request: IncarnationPlanRequest{}, Response: IncarnationPlan{}, Doing: "asking for a plan",
			Doc: "Makes the plan for going on after a program that embeds the node has put its log back to an earlier state. Changes nothing."},
		{Name: ClusterGoOn, Method: post, Path: "/v1/cluster/go-on", Who: []Who{Operator, Socket},
			Request: IncarnationRequest{}, Response: Ack{}, Changes: true, Doing: "beginning the new incarnation",
			Doc: "Begins the new incarnation of a plan that enough operators have signed."},
		{Name: ClusterInherit, Method: post, Path: "/v1/cluster/inherit", Who: operatorRoles(), Changes: true,
			Request: InheritRequest{}, Response: Ack{}, Doing: "sending the records of the backup",
			Doc: "During a rebuild, stores records of what the previous cluster had removed, destroyed or exposed."},
		{Name: ClusterInheritance, Method: get, Path: "/v1/cluster/inheritance", Who: readerRoles(),
			Response: Inheritance{}, Doing: "comparing the inherited records",
			Doc: "The digest of the records that the cluster has inherited in its rebuild."},
		{Name: ClusterUpgrade, Method: post, Path: "/v1/cluster/upgrade", Who: operatorRoles(),
			Request: UpgradeRequest{}, Response: Upgrade{}, Changes: true, Doing: "raising the command version",
			Doc: "Enables the newest command version of this node's build, which every member must read. It cannot be undone."},
		{Name: MemberList, Method: get, Path: "/v1/members", Who: readerRoles(), Response: Members{},
			Doing: "listing members",
			Doc:   "The members."},
		{Name: MemberRemove, Method: post, Path: "/v1/members/remove", Who: operatorRoles(),
			Request: MemberRemoveRequest{}, Response: Ack{}, Changes: true, Doing: "removing the member",
			Doc: "Removes a member and cuts its connections. Refused where fewer holders than the threshold would remain, where those that answer would " +
				"be no majority, or, without accept_loss, where too few of the others answer with a readable share. " +
				"Without accept_loss or accept_last_copy, it is also refused if the member may have the last copy " +
				"of a quarantined key."},
		{Name: MemberLeave, Method: post, Path: "/v1/members/leave", Who: operatorRoles(),
			Request: MemberLeaveRequest{}, Response: Ack{}, Changes: true, Doing: "waiting for the node to leave",
			Doc: "Makes the node that is asked leave the cluster, by the same rules as a removal."},
		{Name: TokenList, Method: get, Path: "/v1/tokens", Who: readerRoles(), Response: Tokens{},
			Doing: "listing tokens",
			Doc:   "The join tokens. The cluster never knows their secrets."},
		{Name: TokenCreate, Method: post, Path: "/v1/tokens", Who: operatorRoles(),
			Request: TokenCreateRequest{}, Response: Token{}, Changes: true, Doing: "registering the token",
			Doc: "Registers a join token by the fingerprint of its public key."},
		{Name: TokenRemove, Method: post, Path: "/v1/tokens/remove", Who: operatorRoles(),
			Request: TokenRemoveRequest{}, Response: Ack{}, Changes: true, Doing: "removing the token",
			Doc: "Revokes a join token."},
		{Name: SecretSeal, Method: post, Path: "/v1/secret/seal", Who: socketOnly(),
			Secrets: []string{"seal secret"}, Response: Health{}, Doing: "unsealing the node",
			Doc: "Gives a sealed node its seal secret. A node that is not sealed compares it with its own, and records that there is a copy."},
		{Name: SecretPIN, Method: post, Path: "/v1/secret/pin", Who: socketOnly(),
			Secrets: []string{"PIN"}, Response: Health{}, Doing: "giving the node its PIN",
			Doc: "Gives the node the PIN of its device. It is sent to the device once."},
		{Name: SecretSOPIN, Method: post, Path: "/v1/secret/so-pin", Who: socketOnly(),
			Secrets: []string{"SO-PIN"}, Response: Health{}, Doing: "giving the node its SO-PIN",
			Doc: "Gives the node the SO-PIN for the next provision; it is wiped afterwards."},
	}
}
