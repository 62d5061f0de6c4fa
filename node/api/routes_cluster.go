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
	ClusterUpgrade       = "cluster.upgrade"
	ClusterResetTime     = "cluster.reset-time"
	MemberList           = "member.list"
	MemberRemove         = "member.remove"
	TokenList            = "token.list"
	TokenCreate          = "token.create"
	TokenRemove          = "token.remove"
	SecretSeal           = "secret.seal"
	SecretPIN            = "secret.pin"
	SecretSOPIN          = "secret.so-pin"
)

// clusterRoutes returns the routes for membership, backups, recovery and a node's secrets. See [Route] for the fields.
//
// The seal secret encrypts a node's secrets on disk, and a node that is waiting for it is called sealed. A succession
// is a statement in which a member's previous node key signs its replacement.
func clusterRoutes() []Route {
	return []Route{
		{Name: ClusterShow, Method: get, Path: "/v1/cluster", Who: append(userAndReaderRoles(), Approver, Fetcher),
			Response: Cluster{}, Doing: "fetching the member list",
			Doc: "Returns the cluster's identity and its members' addresses and fingerprints. " +
				"Clients use it to refresh their cluster file."},
		{Name: ClusterSuccessions, Method: get, Path: "/v1/cluster/successions", Who: []Who{Anyone},
			Response: Successions{}, Doing: "fetching node key rotations",
			Doc: "Lists the rotations of the members' node keys, each signed by the previous key."},
		{Name: ClusterStatus, Method: get, Path: "/v1/status", Who: readerRoles(), Response: Status{},
			Doing: "fetching the status",
			Doc:   "Returns the status of the cluster and of this node, even if the node is sealed or has no quorum."},
		{Name: ClusterInit, Method: post, Path: "/v1/cluster/init", Who: socketOnly(),
			Request: InitRequest{}, Response: InitResponse{}, Changes: true, Doing: "creating the cluster",
			Doc: "Creates a cluster with this node as its only member, and stores the initial operator set."},
		{Name: ClusterJoin, Method: post, Path: "/v1/cluster/join", Who: socketOnly(),
			Request: JoinRequest{}, Response: JoinResponse{}, Changes: true, Doing: "joining the cluster",
			Doc: "Joins this node to a cluster, using a join token."},
		{Name: ClusterRotate, Method: post, Path: "/v1/cluster/rotate-key", Who: socketOnly(),
			Request: RotateNodeKeyRequest{}, Response: RotateNodeKeyResponse{}, Changes: true,
			Doing: "rotating the node's key",
			Doc: "Replaces the node key. Fails while a ceremony involves the node, " +
				"or if a member has not yet learnt of the previous rotation."},
		{Name: ClusterReconnect, Method: post, Path: "/v1/cluster/reconnect", Who: socketOnly(),
			Request: ReconnectRequest{}, Response: ReconnectResponse{},
			Doing: "contacting members at the new addresses",
			Doc: "Notifies this node of other members' new addresses, " +
				"when members have moved and cannot reach each other. Requires no quorum, and is safe to repeat."},
		{Name: ClusterBackup, Method: get, Path: "/v1/cluster/backup", Who: []Who{Operator, Socket, Fetcher},
			Doing: "fetching the backup",
			Doc: "Returns a backup of the latest state, signed by the node. Requires a quorum. " +
				"See docs/format.md for the contents."},
		{Name: ClusterBackupConfirm, Method: post, Path: "/v1/cluster/backup/confirm",
			Who: []Who{Operator, Socket, Fetcher}, Request: BackupConfirmRequest{}, Response: Ack{},
			Doing: "confirming the backup",
			Doc: "Confirms to the node that sent a backup that the file is stored and verified. " +
				"A backup fetched with the header " +
				HeaderWillConfirm + " counts only once it is confirmed."},
		{Name: ClusterBackupCheck, Method: post, Path: "/v1/cluster/backup/check",
			Who: []Who{Operator, Socket, Fetcher}, Request: BackupCheckRequest{}, Response: BackupCheck{},
			Doing: "comparing the backup with the cluster",
			Doc: "Reports whether a backup is out of date, in which case the caller should fetch a new one. " +
				"Requires a quorum."},
		{Name: ClusterUpgrade, Method: post, Path: "/v1/cluster/upgrade", Who: operatorRoles(),
			Request: UpgradeRequest{}, Response: Upgrade{}, Changes: true, Doing: "upgrading the cluster",
			Doc: "Completes an upgrade by enabling the newest command version that this node supports. " +
				"Every member must support that version. Cannot be undone."},
		{Name: ClusterResetTime, Method: post, Path: "/v1/cluster/reset-time", Who: operatorRoles(),
			Request: ResetTimeRequest{}, Response: Ack{}, Changes: true, Doing: "resetting the time",
			Doc: "Sets the cluster's time back to the members' clocks, after nodes came to trust a later time."},
		{Name: MemberList, Method: get, Path: "/v1/members", Who: readerRoles(), Response: Members{},
			Doing: "listing members",
			Doc:   "Lists the members."},
		{Name: MemberRemove, Method: post, Path: "/v1/members/remove", Who: operatorRoles(),
			Request: MemberRemoveRequest{}, Response: Ack{}, Changes: true, Doing: "removing the member",
			Doc: "Removes a member and closes its connections. Fails if fewer share holders than the threshold would " +
				"remain, or if the remaining reachable members would not form a quorum. " +
				"Requires accept_loss if too few other members respond with a readable share. " +
				"Requires accept_loss or accept_last_copy if the member has the last working device for a key, " +
				"or may have the last copy of a quarantined key."},
		{Name: TokenList, Method: get, Path: "/v1/tokens", Who: readerRoles(), Response: Tokens{},
			Doing: "listing tokens",
			Doc:   "Lists the join tokens. The cluster never knows their secrets."},
		{Name: TokenCreate, Method: post, Path: "/v1/tokens", Who: operatorRoles(),
			Request: TokenCreateRequest{}, Response: Token{}, Changes: true, Doing: "registering the token",
			Doc: "Registers a join token by the fingerprint of its public key."},
		{Name: TokenRemove, Method: post, Path: "/v1/tokens/remove", Who: operatorRoles(),
			Request: TokenRemoveRequest{}, Response: Ack{}, Changes: true, Doing: "removing the token",
			Doc: "Revokes a join token."},
		{Name: SecretSeal, Method: post, Path: "/v1/secret/seal", Who: socketOnly(),
			Secrets: []string{"seal secret"}, Response: Health{}, Doing: "unsealing the node",
			Doc: "Unseals the node with its seal secret. If the node is already unsealed, " +
				"it verifies the secret and records that a copy exists."},
		{Name: SecretPIN, Method: post, Path: "/v1/secret/pin", Who: socketOnly(),
			Secrets: []string{"PIN"}, Response: Health{}, Doing: "sending the PIN to the node",
			Doc: "Submits the PIN of the node's device. The node tries the PIN only once."},
		{Name: SecretSOPIN, Method: post, Path: "/v1/secret/so-pin", Who: socketOnly(),
			Secrets: []string{"SO-PIN"}, Response: Health{}, Doing: "sending the SO-PIN to the node",
			Doc: "Submits the SO-PIN for the next provisioning of the device. The node wipes the SO-PIN afterwards."},
	}
}
