// Code generated from node/api/routes*.go by "go test ./node/api -update". DO NOT EDIT.

package client

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// HealthAlive calls GET /health/alive. Answers 200 while the process runs, sealed or not.
//
// Allowed for: anyone.
func (c *Client) HealthAlive(ctx context.Context) (api.Health, error) {
	return do[api.Health](ctx, c, api.HealthAlive, nil)
}

// HealthReady calls GET /health/ready. Answers 200 where the node can use keys, else 503 with the same body.
//
// Allowed for: anyone.
func (c *Client) HealthReady(ctx context.Context) (api.Health, error) {
	return do[api.Health](ctx, c, api.HealthReady, nil)
}

// HealthState calls GET /health/state. The node's state; always answers 200.
//
// Allowed for: anyone.
func (c *Client) HealthState(ctx context.Context) (api.Health, error) {
	return do[api.Health](ctx, c, api.HealthState, nil)
}

// NodeProfile calls POST /v1/node/profile. Takes a CPU or goroutine profile of the node's process, also while the node
// is sealed.
//
// Allowed for: socket.
func (c *Client) NodeProfile(ctx context.Context, request api.ProfileRequest) (api.Profile, error) {
	return do[api.Profile](ctx, c, api.NodeProfile, request)
}

// WhoAmI calls GET /v1/whoami. What the cluster knows about the caller.
//
// Allowed for: operator, user, auditor, socket, approver, fetcher.
func (c *Client) WhoAmI(ctx context.Context) (api.Identity, error) {
	return do[api.Identity](ctx, c, api.WhoAmI, nil)
}

// ClusterShow calls GET /v1/cluster. The cluster's identity and its members' addresses and fingerprints. Clients
// refresh their cluster file from it.
//
// Allowed for: operator, user, auditor, socket, approver, fetcher.
func (c *Client) ClusterShow(ctx context.Context) (api.Cluster, error) {
	return do[api.Cluster](ctx, c, api.ClusterShow, nil)
}

// ClusterSuccessions calls GET /v1/cluster/successions. How the members' present keys follow from their former ones,
// signed by the former ones.
//
// Allowed for: anyone.
func (c *Client) ClusterSuccessions(ctx context.Context) (api.Successions, error) {
	return do[api.Successions](ctx, c, api.ClusterSuccessions, nil)
}

// ClusterStatus calls GET /v1/status. All that the node knows about the cluster and itself; works sealed and without a
// quorum.
//
// Allowed for: operator, auditor, socket.
func (c *Client) ClusterStatus(ctx context.Context) (api.Status, error) {
	return do[api.Status](ctx, c, api.ClusterStatus, nil)
}

// ClusterInit calls POST /v1/cluster/init. Makes a cluster of this one node and pins its first operator set.
//
// Allowed for: socket.
func (c *Client) ClusterInit(ctx context.Context, request api.InitRequest) (api.InitResponse, error) {
	return do[api.InitResponse](ctx, c, api.ClusterInit, request)
}

// ClusterJoin calls POST /v1/cluster/join. Makes this node join a cluster by a token.
//
// Allowed for: socket.
func (c *Client) ClusterJoin(ctx context.Context, request api.JoinRequest) (api.JoinResponse, error) {
	return do[api.JoinResponse](ctx, c, api.ClusterJoin, request)
}

// ClusterRotate calls POST /v1/cluster/rotate-key. Gives this node a new key. Refused while a ceremony involves the
// node, and while a member does not know of its previous rotation.
//
// Allowed for: socket.
func (c *Client) ClusterRotate(ctx context.Context, request api.RotateNodeKeyRequest) (api.RotateNodeKeyResponse, error) {
	return do[api.RotateNodeKeyResponse](ctx, c, api.ClusterRotate, request)
}

// ClusterReconnect calls POST /v1/cluster/reconnect. Tells this node the new addresses of other members, after members
// moved and do not find each other. Needs no quorum, and can be repeated.
//
// Allowed for: socket.
func (c *Client) ClusterReconnect(ctx context.Context, request api.ReconnectRequest) (api.ReconnectResponse, error) {
	return do[api.ReconnectResponse](ctx, c, api.ClusterReconnect, request)
}

// ClusterBackupConfirm calls POST /v1/cluster/backup/confirm. Tells the node that sent a backup that the file is stored
// and verified. A backup that was fetched with the header X-Custodian-Will-Confirm counts only from then on.
//
// Allowed for: operator, socket, fetcher.
func (c *Client) ClusterBackupConfirm(ctx context.Context, request api.BackupConfirmRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.ClusterBackupConfirm, request)
}

// ClusterBackupCheck calls POST /v1/cluster/backup/check. Reports whether a backup is behind the newest state, so that
// the caller should fetch another one. Refused without a quorum.
//
// Allowed for: operator, socket, fetcher.
func (c *Client) ClusterBackupCheck(ctx context.Context, request api.BackupCheckRequest) (api.BackupCheck, error) {
	return do[api.BackupCheck](ctx, c, api.ClusterBackupCheck, request)
}

// ClusterPlan calls POST /v1/cluster/plan. Makes the plan for going on after a program that embeds the node has put its
// log back to an earlier state. Changes nothing.
//
// Allowed for: operator, socket.
func (c *Client) ClusterPlan(ctx context.Context, request api.IncarnationPlanRequest) (api.IncarnationPlan, error) {
	return do[api.IncarnationPlan](ctx, c, api.ClusterPlan, request)
}

// ClusterGoOn calls POST /v1/cluster/go-on. Begins the new incarnation of a plan that enough operators have signed.
//
// Allowed for: operator, socket.
func (c *Client) ClusterGoOn(ctx context.Context, request api.IncarnationRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.ClusterGoOn, request)
}

// ClusterInherit calls POST /v1/cluster/inherit. During a rebuild, stores records of what the previous cluster had
// removed, destroyed or exposed.
//
// Allowed for: operator.
func (c *Client) ClusterInherit(ctx context.Context, request api.InheritRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.ClusterInherit, request)
}

// ClusterInheritance calls GET /v1/cluster/inheritance. The digest of the records that the cluster has inherited in its
// rebuild.
//
// Allowed for: operator, auditor, socket.
func (c *Client) ClusterInheritance(ctx context.Context) (api.Inheritance, error) {
	return do[api.Inheritance](ctx, c, api.ClusterInheritance, nil)
}

// ClusterUpgrade calls POST /v1/cluster/upgrade. Enables the newest command version of this node's build, which every
// member must read. It cannot be undone.
//
// Allowed for: operator.
func (c *Client) ClusterUpgrade(ctx context.Context, request api.UpgradeRequest) (api.Upgrade, error) {
	return do[api.Upgrade](ctx, c, api.ClusterUpgrade, request)
}

// MemberList calls GET /v1/members. The members.
//
// Allowed for: operator, auditor, socket.
func (c *Client) MemberList(ctx context.Context) (api.Members, error) {
	return do[api.Members](ctx, c, api.MemberList, nil)
}

// MemberRemove calls POST /v1/members/remove. Removes a member and cuts its connections. Refused where fewer holders
// than the threshold would remain, where those that answer would be no majority, or, without accept_loss, where too few
// of the others answer with a readable share. Without accept_loss or accept_last_copy, it is also refused if the member
// may have the last copy of a quarantined key.
//
// Allowed for: operator.
func (c *Client) MemberRemove(ctx context.Context, request api.MemberRemoveRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.MemberRemove, request)
}

// MemberLeave calls POST /v1/members/leave. Makes the node that is asked leave the cluster, by the same rules as a
// removal.
//
// Allowed for: operator.
func (c *Client) MemberLeave(ctx context.Context, request api.MemberLeaveRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.MemberLeave, request)
}

// TokenList calls GET /v1/tokens. The join tokens. The cluster never knows their secrets.
//
// Allowed for: operator, auditor, socket.
func (c *Client) TokenList(ctx context.Context) (api.Tokens, error) {
	return do[api.Tokens](ctx, c, api.TokenList, nil)
}

// TokenCreate calls POST /v1/tokens. Registers a join token by the fingerprint of its public key.
//
// Allowed for: operator.
func (c *Client) TokenCreate(ctx context.Context, request api.TokenCreateRequest) (api.Token, error) {
	return do[api.Token](ctx, c, api.TokenCreate, request)
}

// TokenRemove calls POST /v1/tokens/remove. Revokes a join token.
//
// Allowed for: operator.
func (c *Client) TokenRemove(ctx context.Context, request api.TokenRemoveRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.TokenRemove, request)
}

// SecretSeal calls POST /v1/secret/seal. Gives a sealed node its seal secret. A node that is not sealed compares it
// with its own, and records that there is a copy. The request is never repeated, and the caller wipes the secrets: see
// [Client.Enter].
//
// Allowed for: socket.
func (c *Client) SecretSeal(ctx context.Context, sealSecret []byte) (api.Health, error) {
	return enter[api.Health](ctx, c, api.SecretSeal, sealSecret)
}

// SecretPIN calls POST /v1/secret/pin. Gives the node the PIN of its device. It is sent to the device once. The request
// is never repeated, and the caller wipes the secrets: see [Client.Enter].
//
// Allowed for: socket.
func (c *Client) SecretPIN(ctx context.Context, pin []byte) (api.Health, error) {
	return enter[api.Health](ctx, c, api.SecretPIN, pin)
}

// SecretSOPIN calls POST /v1/secret/so-pin. Gives the node the SO-PIN for the next provision; it is wiped afterwards.
// The request is never repeated, and the caller wipes the secrets: see [Client.Enter].
//
// Allowed for: socket.
func (c *Client) SecretSOPIN(ctx context.Context, soPIN []byte) (api.Health, error) {
	return enter[api.Health](ctx, c, api.SecretSOPIN, soPIN)
}

// OperatorList calls GET /v1/operators. The operator set that the node has pinned.
//
// Allowed for: operator, auditor, socket, approver.
func (c *Client) OperatorList(ctx context.Context) (api.OperatorSet, error) {
	return do[api.OperatorSet](ctx, c, api.OperatorList, nil)
}

// OperatorChain calls GET /v1/operators/chain. The signed changes of the operator set after a given number. The caller
// verifies them.
//
// Allowed for: operator, auditor, socket, approver.
func (c *Client) OperatorChain(ctx context.Context, query api.ChainQuery) (api.GovernChain, error) {
	return do[api.GovernChain](ctx, c, api.OperatorChain, query)
}

// OperatorGovern calls POST /v1/operators/govern. Opens a govern ceremony: operators, approvals needed, policy.
//
// Allowed for: operator.
func (c *Client) OperatorGovern(ctx context.Context, request api.GovernRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.OperatorGovern, request)
}

// OperatorMade calls GET /v1/operators/made. The clients, join tokens, pending deletions and members that an operator
// made, or all former operators.
//
// Allowed for: operator, auditor, socket.
func (c *Client) OperatorMade(ctx context.Context, query api.MadeQuery) (api.Made, error) {
	return do[api.Made](ctx, c, api.OperatorMade, query)
}

// OperatorAccept calls POST /v1/operators/accept. Lets a former operator's client or pending deletion stand, in the
// caller's name. The status no longer warns of it.
//
// Allowed for: operator.
func (c *Client) OperatorAccept(ctx context.Context, request api.AcceptRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.OperatorAccept, request)
}

// PolicyShow calls GET /v1/policy. The policy for all keys and sharings.
//
// Allowed for: operator, user, auditor, socket.
func (c *Client) PolicyShow(ctx context.Context) (api.Policy, error) {
	return do[api.Policy](ctx, c, api.PolicyShow, nil)
}

// ClientList calls GET /v1/clients. The users, auditors, approvers and fetchers.
//
// Allowed for: operator, auditor, socket.
func (c *Client) ClientList(ctx context.Context) (api.Clients, error) {
	return do[api.Clients](ctx, c, api.ClientList, nil)
}

// ClientRemoved calls GET /v1/clients/removed. The keys, tokens and logins of the clients that were removed, and have
// not been added again.
//
// Allowed for: operator, auditor, socket.
func (c *Client) ClientRemoved(ctx context.Context) (api.RemovedClients, error) {
	return do[api.RemovedClients](ctx, c, api.ClientRemoved, nil)
}

// ClientAdd calls POST /v1/clients. Adds a user, an auditor, an approver or a fetcher. A user can have a token or a
// login in place of a key.
//
// Allowed for: operator.
func (c *Client) ClientAdd(ctx context.Context, request api.ClientAddRequest) (api.Client, error) {
	return do[api.Client](ctx, c, api.ClientAdd, request)
}

// ClientSet calls POST /v1/clients/set. Changes the prefixes, verbs or login of a user, or the end of any client, and
// keeps its limits.
//
// Allowed for: operator.
func (c *Client) ClientSet(ctx context.Context, request api.ClientSetRequest) (api.ClientChange, error) {
	return do[api.ClientChange](ctx, c, api.ClientSet, request)
}

// ClientRemove calls POST /v1/clients/remove. Removes a client and cuts its connections.
//
// Allowed for: operator.
func (c *Client) ClientRemove(ctx context.Context, request api.ClientRemoveRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.ClientRemove, request)
}

// ClientLimit calls POST /v1/clients/limit. Limits how often and at which hours a client uses a key, or the keys under
// a prefix.
//
// Allowed for: operator.
func (c *Client) ClientLimit(ctx context.Context, request api.ClientLimitRequest) (api.Client, error) {
	return do[api.Client](ctx, c, api.ClientLimit, request)
}

// ClientUnlimit calls POST /v1/clients/unlimit. Removes a limit of a client.
//
// Allowed for: operator.
func (c *Client) ClientUnlimit(ctx context.Context, request api.ClientUnlimitRequest) (api.Client, error) {
	return do[api.Client](ctx, c, api.ClientUnlimit, request)
}

// AuditList calls GET /v1/audit. The audit records, hash-chained, oldest first.
//
// Allowed for: operator, auditor, socket.
func (c *Client) AuditList(ctx context.Context, query api.AuditQuery) (api.Audit, error) {
	return do[api.Audit](ctx, c, api.AuditList, query)
}

// DeviceList calls GET /v1/devices. The members' devices as they last reported.
//
// Allowed for: operator, auditor, socket.
func (c *Client) DeviceList(ctx context.Context) (api.Devices, error) {
	return do[api.Devices](ctx, c, api.DeviceList, nil)
}

// DeviceInfo calls GET /v1/device. What a node says about its device now.
//
// Allowed for: operator, auditor, socket.
func (c *Client) DeviceInfo(ctx context.Context, query api.DeviceQuery) (api.DeviceDetails, error) {
	return do[api.DeviceDetails](ctx, c, api.DeviceInfo, query)
}

// DeviceReplace calls POST /v1/device/replace. Opens a provision ceremony for the blank device of a node. Refused where
// the device has the DKEK.
//
// Allowed for: operator.
func (c *Client) DeviceReplace(ctx context.Context, request api.ReplaceRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DeviceReplace, request)
}

// DeviceWipe calls POST /v1/device/wipe. Erases a device, by an order that an operator signed. On the socket it needs
// no signature, and erases the node's own device only. Refused where the device holds a key not proven elsewhere.
//
// Allowed for: operator, socket.
func (c *Client) DeviceWipe(ctx context.Context, request api.WipeRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.DeviceWipe, request)
}

// DeviceRetire calls POST /v1/device/retire. Records that a device which left with the DKEK was wiped or destroyed, or
// that it is lost or kept.
//
// Allowed for: operator.
func (c *Client) DeviceRetire(ctx context.Context, request api.RetireRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.DeviceRetire, request)
}

// DeviceAside calls POST /v1/device/aside. Adopts or deletes an object that was quarantined, by an order that an
// operator signed.
//
// Allowed for: operator.
func (c *Client) DeviceAside(ctx context.Context, request api.AsideRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.DeviceAside, request)
}

// DeviceReseal calls POST /v1/device/reseal. Seals the node's key, share and software device under a new seal secret.
// The request is never repeated, and the caller wipes the secrets: see [Client.Enter].
//
// Allowed for: socket.
func (c *Client) DeviceReseal(ctx context.Context, presentSealSecret, newSealSecret []byte) (api.Ack, error) {
	return enter[api.Ack](ctx, c, api.DeviceReseal, presentSealSecret, newSealSecret)
}

// DevicePINChange calls POST /v1/device/pin/change. Changes the PIN of the node's device. The request is never
// repeated, and the caller wipes the secrets: see [Client.Enter].
//
// Allowed for: socket.
func (c *Client) DevicePINChange(ctx context.Context, presentPIN, newPIN []byte) (api.Ack, error) {
	return enter[api.Ack](ctx, c, api.DevicePINChange, presentPIN, newPIN)
}

// DevicePINUnblock calls POST /v1/device/pin/unblock. Sets a new PIN with the SO-PIN, and restores all tries. Where one
// of the two is empty, the node uses the one that it reads or derives itself. The request is never repeated, and the
// caller wipes the secrets: see [Client.Enter].
//
// Allowed for: socket.
func (c *Client) DevicePINUnblock(ctx context.Context, soPIN, newPIN []byte) (api.Ack, error) {
	return enter[api.Ack](ctx, c, api.DevicePINUnblock, soPIN, newPIN)
}

// DKEKStatus calls GET /v1/dkek. The public state of the DKEK: sharing, epoch, holders and their shares' health.
//
// Allowed for: operator, auditor, socket.
func (c *Client) DKEKStatus(ctx context.Context) (api.DKEK, error) {
	return do[api.DKEK](ctx, c, api.DKEKStatus, nil)
}

// DKEKCreate calls POST /v1/dkek/create. Opens the ceremony that deals the DKEK and provisions every device.
//
// Allowed for: operator.
func (c *Client) DKEKCreate(ctx context.Context, request api.CreateDKEKRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKCreate, request)
}

// DKEKImport calls POST /v1/dkek/import. Opens the ceremony that deals a DKEK that exists already, from its share
// files, and provisions every device.
//
// Allowed for: operator.
func (c *Client) DKEKImport(ctx context.Context, request api.ImportDKEKRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKImport, request)
}

// SecretShares calls POST /v1/secret/shares. Gives the node its shares of a DKEK that is imported, or reshared from
// share files: 32 bytes each, one after the other, as many as were approved for this node. The request is never
// repeated, and the caller wipes the secrets: see [Client.Enter].
//
// Allowed for: socket.
func (c *Client) SecretShares(ctx context.Context, shares []byte) (api.Ceremony, error) {
	return enter[api.Ceremony](ctx, c, api.SecretShares, shares)
}

// DKEKReshare calls POST /v1/dkek/reshare. Opens a ceremony that deals new shares of the same DKEK.
//
// Allowed for: operator.
func (c *Client) DKEKReshare(ctx context.Context, request api.ReshareRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKReshare, request)
}

// DKEKRekey calls POST /v1/dkek/rekey. Opens the ceremony that deals a new DKEK, which cannot be taken back, or the one
// that then wraps every key under it.
//
// Allowed for: operator.
func (c *Client) DKEKRekey(ctx context.Context, request api.RekeyRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKRekey, request)
}

// DKEKRekeyCheck calls POST /v1/dkek/rekey-check. Says what would block a rekey. It changes nothing but scratch
// devices, in which it tries a rewrap.
//
// Allowed for: operator.
func (c *Client) DKEKRekeyCheck(ctx context.Context, request api.RekeyHosts) (api.RekeyCheck, error) {
	return do[api.RekeyCheck](ctx, c, api.DKEKRekeyCheck, request)
}

// DKEKDrill calls POST /v1/dkek/drill. Opens a drill, which proves the shares and a sample of the blobs on a scratch
// device.
//
// Allowed for: operator.
func (c *Client) DKEKDrill(ctx context.Context, request api.DrillRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKDrill, request)
}

// DKEKExport calls POST /v1/dkek/export. Opens the ceremony in which t holders each write a share file; t is the
// threshold.
//
// Allowed for: operator.
func (c *Client) DKEKExport(ctx context.Context, request api.ExportDKEKRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKExport, request)
}

// SecretShareKey calls POST /v1/secret/share-key. Gives the node the salt, key and IV that encrypt its share file of
// the open export. Answers with the file. The release is recorded first. The request is never repeated, and the caller
// wipes the secrets: see [Client.Enter].
//
// Allowed for: socket.
func (c *Client) SecretShareKey(ctx context.Context, shareKey []byte) (api.ShareFile, error) {
	return enter[api.ShareFile](ctx, c, api.SecretShareKey, shareKey)
}

// DKEKWritten calls POST /v1/dkek/written. Records that the node's share file is written, or at an escrow a person's
// file. The last one ends the export or escrow.
//
// Allowed for: socket.
func (c *Client) DKEKWritten(ctx context.Context, request api.WrittenRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKWritten, request)
}

// DKEKEscrow calls POST /v1/dkek/escrow. Opens the ceremony in which holders deal shares of the DKEK to people, each
// encrypted to its person's age key.
//
// Allowed for: operator.
func (c *Client) DKEKEscrow(ctx context.Context, request api.EscrowRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKEscrow, request)
}

// EscrowFetch calls POST /v1/dkek/escrow/file. Answers with a person's file of an approved escrow. The dealers'
// releases are recorded first.
//
// Allowed for: socket.
func (c *Client) EscrowFetch(ctx context.Context, request api.EscrowFileRequest) (api.EscrowFile, error) {
	return do[api.EscrowFile](ctx, c, api.EscrowFetch, request)
}

// CeremonyList calls GET /v1/ceremonies. The ceremonies, newest first, without their Open bytes; waits for a new one if
// asked to. An approver sees those under rules that name it.
//
// Allowed for: operator, auditor, socket, approver.
func (c *Client) CeremonyList(ctx context.Context, query api.CeremonyListQuery) (api.Ceremonies, error) {
	return do[api.Ceremonies](ctx, c, api.CeremonyList, query)
}

// CeremonyShow calls GET /v1/ceremony. One ceremony with the exact bytes that operators sign; waits for a change if
// asked to.
//
// Allowed for: operator, auditor, socket, approver.
func (c *Client) CeremonyShow(ctx context.Context, query api.CeremonyQuery) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.CeremonyShow, query)
}

// CeremonyAttached calls GET /v1/ceremony/attached. The bytes that a request to sign has carried, while its ceremony is
// open.
//
// Allowed for: operator, approver.
func (c *Client) CeremonyAttached(ctx context.Context, query api.AttachedQuery) (api.Attached, error) {
	return do[api.Attached](ctx, c, api.CeremonyAttached, query)
}

// CeremonyApprove calls POST /v1/ceremony/approve. Hands in a signature over a ceremony's Open. An operator may hand in
// anybody's, an approver only its own.
//
// Allowed for: operator, approver.
func (c *Client) CeremonyApprove(ctx context.Context, request api.CeremonySignRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.CeremonyApprove, request)
}

// CeremonyDeny calls POST /v1/ceremony/deny. Ends an open ceremony by the signature of an operator, or of an approver
// that the key's rule names.
//
// Allowed for: operator, approver.
func (c *Client) CeremonyDeny(ctx context.Context, request api.CeremonySignRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.CeremonyDeny, request)
}

// KeyList calls GET /v1/keys. A page of the keys that the caller may see, by name.
//
// Allowed for: operator, user (list), auditor, approver.
func (c *Client) KeyList(ctx context.Context, query api.KeyListQuery) (api.Keys, error) {
	return do[api.Keys](ctx, c, api.KeyList, query)
}

// KeyShow calls GET /v1/key. One key with its versions.
//
// Allowed for: operator, user (list), auditor, approver.
func (c *Client) KeyShow(ctx context.Context, query api.KeyQuery) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyShow, query)
}

// KeyLastUses calls GET /v1/key/last-uses. Who last used each version of a key, or one version. The node asks all
// members.
//
// Allowed for: operator, user (manage), auditor.
func (c *Client) KeyLastUses(ctx context.Context, query api.KeyQuery) (api.LastUses, error) {
	return do[api.LastUses](ctx, c, api.KeyLastUses, query)
}

// KeyPublic calls GET /v1/key/public. The public half of one version. AES keys have none and are refused with
// not_allowed.
//
// Allowed for: operator, user (list), auditor, approver.
func (c *Client) KeyPublic(ctx context.Context, query api.KeyQuery) (api.PublicKey, error) {
	return do[api.PublicKey](ctx, c, api.KeyPublic, query)
}

// KeyCreate calls POST /v1/keys. Makes a key. The answer comes when it is committed and proven.
//
// Allowed for: operator, user (create).
func (c *Client) KeyCreate(ctx context.Context, request api.KeyCreateRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyCreate, request)
}

// KeyImport calls POST /v1/key/import. Takes over a key that was wrapped under the cluster's DKEK elsewhere. The answer
// comes when it is committed and proven.
//
// Allowed for: operator.
func (c *Client) KeyImport(ctx context.Context, request api.KeyImportRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyImport, request)
}

// KeyImportOpen calls POST /v1/key/import/open. Opens the ceremony that imports private keys which are not wrapped. It
// names the one node that gets them, with a key to encrypt them to.
//
// Allowed for: operator.
func (c *Client) KeyImportOpen(ctx context.Context, request api.PrivateImportRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.KeyImportOpen, request)
}

// KeyImportSend calls POST /v1/key/import/keys. Hands the encrypted keys to that node. It imports them when the
// ceremony is approved, and then ends it.
//
// Allowed for: operator.
func (c *Client) KeyImportSend(ctx context.Context, request api.PrivateKeysRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.KeyImportSend, request)
}

// KeyExport calls POST /v1/key/export. Opens the ceremony that lets one version of a key out, wrapped under the DKEK.
//
// Allowed for: operator.
func (c *Client) KeyExport(ctx context.Context, request api.KeyExportRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.KeyExport, request)
}

// KeyFetch calls POST /v1/key/export/file. Hands out the file of an approved export to the operator who opened it,
// until the export expires. Each fetch is recorded first.
//
// Allowed for: operator.
func (c *Client) KeyFetch(ctx context.Context, request api.KeyFileRequest) (api.KeyFile, error) {
	return do[api.KeyFile](ctx, c, api.KeyFetch, request)
}

// KeyRotate calls POST /v1/key/rotate. Adds a version and makes it the newest.
//
// Allowed for: operator, user (rotate).
func (c *Client) KeyRotate(ctx context.Context, request api.KeyRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyRotate, request)
}

// KeySchedule calls POST /v1/key/schedule. Sets or ends the schedule on which a key is rotated.
//
// Allowed for: operator, user (rotate).
func (c *Client) KeySchedule(ctx context.Context, request api.KeyScheduleRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeySchedule, request)
}

// KeySet calls POST /v1/key/set. Opens the ceremony that changes the named clients or the copies of a key. The
// operators approve it, and the approvers of its rule.
//
// Allowed for: operator.
func (c *Client) KeySet(ctx context.Context, request api.KeySetRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.KeySet, request)
}

// KeyCertificateShow calls GET /v1/key/certificate. The certificate chain of one version.
//
// Allowed for: operator, user (list), auditor, approver.
func (c *Client) KeyCertificateShow(ctx context.Context, query api.KeyQuery) (api.Certificate, error) {
	return do[api.Certificate](ctx, c, api.KeyCertificateShow, query)
}

// KeyCertificateSet calls POST /v1/key/certificate. Replaces or removes the certificate chain of one version. A chain
// that is out of order or for another key is refused.
//
// Allowed for: operator, user (manage).
func (c *Client) KeyCertificateSet(ctx context.Context, request api.KeyCertificateRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyCertificateSet, request)
}

// KeyAttestationShow calls GET /v1/key/attestation. What a device signed when it made one version, with its
// certificates, or why there is no statement.
//
// Allowed for: operator, user (list), auditor, approver.
func (c *Client) KeyAttestationShow(ctx context.Context, query api.KeyQuery) (api.Attestation, error) {
	return do[api.Attestation](ctx, c, api.KeyAttestationShow, query)
}

// KeyAttestationAdd calls POST /v1/key/attestation. Adds a device's statement to an imported version. It replaces none,
// and the node does not verify it.
//
// Allowed for: operator.
func (c *Client) KeyAttestationAdd(ctx context.Context, request api.KeyAttestationRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyAttestationAdd, request)
}

// KeyEnable calls POST /v1/key/enable. Lets disabled versions be used again.
//
// Allowed for: operator, user (manage).
func (c *Client) KeyEnable(ctx context.Context, request api.KeyRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyEnable, request)
}

// KeyDisable calls POST /v1/key/disable. Keeps versions from being used.
//
// Allowed for: operator, user (manage).
func (c *Client) KeyDisable(ctx context.Context, request api.KeyRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyDisable, request)
}

// KeyEnableMarked calls POST /v1/key/enable-marked. Enables only the versions that have this mark. It is no error if
// none has.
//
// Allowed for: operator, user (manage).
func (c *Client) KeyEnableMarked(ctx context.Context, request api.KeyMarkRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyEnableMarked, request)
}

// KeyDisableMarked calls POST /v1/key/disable-marked. Disables versions, and marks those that were enabled. Any other
// disabling clears the mark, as do enabling, a deletion, a restore and a recovery.
//
// Allowed for: operator, user (manage).
func (c *Client) KeyDisableMarked(ctx context.Context, request api.KeyMarkRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyDisableMarked, request)
}

// KeyDelete calls POST /v1/key/delete. Starts the wait after which versions are destroyed everywhere.
//
// Allowed for: operator, user (manage).
func (c *Client) KeyDelete(ctx context.Context, request api.KeyDeleteRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyDelete, request)
}

// KeyUndelete calls POST /v1/key/undelete. Cancels a pending deletion. The key may have ranges of versions, as in a
// deletion.
//
// Allowed for: operator, user (manage).
func (c *Client) KeyUndelete(ctx context.Context, request api.KeyRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyUndelete, request)
}

// KeyLabels calls POST /v1/key/labels. Replaces the labels of a key.
//
// Allowed for: operator, user (manage).
func (c *Client) KeyLabels(ctx context.Context, request api.KeyLabelsRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyLabels, request)
}

// KeyDestroyExcept calls POST /v1/key/destroy-except. Marks a version as destroyed except on nodes that will not
// confirm it.
//
// Allowed for: operator.
func (c *Client) KeyDestroyExcept(ctx context.Context, request api.DestroyExceptRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyDestroyExcept, request)
}

// KeyRuleList calls GET /v1/key/rules. The rules of keys that need approvals.
//
// Allowed for: operator, auditor, socket, approver.
func (c *Client) KeyRuleList(ctx context.Context, query api.KeyRuleQuery) (api.KeyRules, error) {
	return do[api.KeyRules](ctx, c, api.KeyRuleList, query)
}

// KeyRuleSet calls POST /v1/key/rule. Opens the ceremony that changes the rule of a key. The present rule says who
// approves it; without one, the operators do.
//
// Allowed for: operator.
func (c *Client) KeyRuleSet(ctx context.Context, request api.KeyRuleRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.KeyRuleSet, request)
}

// KeyUses calls POST /v1/key/request. Opens a ceremony that permits the caller a number of uses of a key that needs
// approvals, or answers with the open one that asks for the same. A single use opens its own ceremony.
//
// Allowed for: operator, user.
func (c *Client) KeyUses(ctx context.Context, request api.KeyUsesRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.KeyUses, request)
}

// KeySign calls POST /v1/key/sign. Signs digests, or whole messages for Ed25519. Takes many inputs as items, unless the
// key needs approvals. Check each result's error, and send those items again that have no result.
//
// Allowed for: operator, user (sign).
func (c *Client) KeySign(ctx context.Context, request api.SignRequest) (api.SignResponse, error) {
	return do[api.SignResponse](ctx, c, api.KeySign, request)
}

// KeyVerify calls POST /v1/key/verify. Checks a signature under the replicated public key.
//
// Allowed for: operator, user (verify).
func (c *Client) KeyVerify(ctx context.Context, request api.VerifyRequest) (api.VerifyResponse, error) {
	return do[api.VerifyResponse](ctx, c, api.KeyVerify, request)
}

// KeyEncrypt calls POST /v1/key/encrypt. Encrypts: AES-GCM in the device, RSA-OAEP under the public key. Takes many
// inputs as items, unless the key needs approvals. Check each result's error, and send those items again that have no
// result.
//
// Allowed for: operator, user (encrypt).
func (c *Client) KeyEncrypt(ctx context.Context, request api.EncryptRequest) (api.EncryptResponse, error) {
	return do[api.EncryptResponse](ctx, c, api.KeyEncrypt, request)
}

// KeyDecrypt calls POST /v1/key/decrypt. Decrypts. Takes many inputs as items, unless the key needs approvals. Check
// each result's error, and send those items again that have no result.
//
// Allowed for: operator, user (decrypt).
func (c *Client) KeyDecrypt(ctx context.Context, request api.DecryptRequest) (api.DecryptResponse, error) {
	return do[api.DecryptResponse](ctx, c, api.KeyDecrypt, request)
}

// KeyDerive calls POST /v1/key/derive. Agrees with a peer's public key by ECDH.
//
// Allowed for: operator, user (derive).
func (c *Client) KeyDerive(ctx context.Context, request api.DeriveRequest) (api.DeriveResponse, error) {
	return do[api.DeriveResponse](ctx, c, api.KeyDerive, request)
}

// KeyMAC calls POST /v1/key/mac. Computes an AES-CMAC or an HMAC. Takes many inputs as items, unless the key needs
// approvals. Check each result's error, and send those items again that have no result.
//
// Allowed for: operator, user (mac).
func (c *Client) KeyMAC(ctx context.Context, request api.MACRequest) (api.MACResponse, error) {
	return do[api.MACResponse](ctx, c, api.KeyMAC, request)
}

// PlanList calls GET /v1/plans. The plans that this node has in memory, without documents. An approver sees those that
// need it.
//
// Allowed for: operator, auditor, socket, approver.
func (c *Client) PlanList(ctx context.Context) (api.PostedPlans, error) {
	return do[api.PostedPlans](ctx, c, api.PlanList, nil)
}

// PlanShow calls GET /v1/plan. One plan with its document. The caller verifies it.
//
// Allowed for: operator, auditor, socket, approver.
func (c *Client) PlanShow(ctx context.Context, query api.PlanQuery) (api.PostedPlan, error) {
	return do[api.PostedPlan](ctx, c, api.PlanShow, query)
}

// PlanPost calls POST /v1/plans. Gives this node a plan and the caller's progress with it, for others to find. The node
// keeps both in memory only, and does not act on them.
//
// Allowed for: operator, approver.
func (c *Client) PlanPost(ctx context.Context, request api.PlanPostRequest) (api.PostedPlan, error) {
	return do[api.PostedPlan](ctx, c, api.PlanPost, request)
}

// SetupPrepare calls POST /v1/setup/prepare. Names the operators who may bring this node into a cluster. The node
// forgets them when it stops.
//
// Allowed for: socket.
func (c *Client) SetupPrepare(ctx context.Context, request api.SetupPrepareRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.SetupPrepare, request)
}

// SetupCheck calls POST /v1/setup/check. Says whether a prepared node can enter a cluster. Changes nothing.
//
// Allowed for: operator, socket.
func (c *Client) SetupCheck(ctx context.Context, request api.SetupCheckRequest) (api.SetupState, error) {
	return do[api.SetupState](ctx, c, api.SetupCheck, request)
}

// SetupEnter calls POST /v1/setup/enter. Makes a prepared node begin or join a cluster, by a plan that enough of its
// operators have signed.
//
// Allowed for: operator.
func (c *Client) SetupEnter(ctx context.Context, request api.SetupEnterRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.SetupEnter, request)
}

// EscrowCollect calls POST /v1/dkek/escrow/collect. Answers with a person's encrypted file of an approved escrow that
// is a step of a plan or has allow_collection, or records that the file is stored. Ask the node that writes the file.
//
// Allowed for: operator.
func (c *Client) EscrowCollect(ctx context.Context, request api.EscrowCollectRequest) (api.EscrowFile, error) {
	return do[api.EscrowFile](ctx, c, api.EscrowCollect, request)
}

// EscrowSend calls POST /v1/dkek/escrow/send. Delivers one encrypted share to a node that waits for it in the approved
// import of a rebuild.
//
// Allowed for: operator.
func (c *Client) EscrowSend(ctx context.Context, request api.EscrowSendRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.EscrowSend, request)
}
