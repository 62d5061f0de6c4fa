// Code generated from node/api/routes*.go by "make generate". DO NOT EDIT.

package client

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// HealthAlive calls GET /health/alive. Returns 200 while the process is running, even if the node is sealed.
//
// Allowed for: anyone.
func (c *Client) HealthAlive(ctx context.Context) (api.Health, error) {
	return do[api.Health](ctx, c, api.HealthAlive, nil)
}

// HealthReady calls GET /health/ready. Returns 200 if the node can perform key operations, and otherwise 503 with the
// same body.
//
// Allowed for: anyone.
func (c *Client) HealthReady(ctx context.Context) (api.Health, error) {
	return do[api.Health](ctx, c, api.HealthReady, nil)
}

// HealthState calls GET /health/state. Returns the node's state, always with status 200.
//
// Allowed for: anyone.
func (c *Client) HealthState(ctx context.Context) (api.Health, error) {
	return do[api.Health](ctx, c, api.HealthState, nil)
}

// NodeProfile calls POST /v1/node/profile. Collects a CPU or goroutine profile of the node's process, even if the node
// is sealed.
//
// Allowed for: socket.
func (c *Client) NodeProfile(ctx context.Context, request api.ProfileRequest) (api.Profile, error) {
	return do[api.Profile](ctx, c, api.NodeProfile, request)
}

// WhoAmI calls GET /v1/whoami. Returns the caller's identity and permissions.
//
// Allowed for: operator, user, auditor, socket, approver, fetcher.
func (c *Client) WhoAmI(ctx context.Context) (api.Identity, error) {
	return do[api.Identity](ctx, c, api.WhoAmI, nil)
}

// ClusterShow calls GET /v1/cluster. Returns the cluster's identity and its members' addresses and fingerprints.
// Clients use it to refresh their cluster file.
//
// Allowed for: operator, user, auditor, socket, approver, fetcher.
func (c *Client) ClusterShow(ctx context.Context) (api.Cluster, error) {
	return do[api.Cluster](ctx, c, api.ClusterShow, nil)
}

// ClusterSuccessions calls GET /v1/cluster/successions. Lists the rotations of the members' node keys, each signed by
// the previous key.
//
// Allowed for: anyone.
func (c *Client) ClusterSuccessions(ctx context.Context) (api.Successions, error) {
	return do[api.Successions](ctx, c, api.ClusterSuccessions, nil)
}

// ClusterStatus calls GET /v1/status. Returns the status of the cluster and of this node, even if the node is sealed or
// has no quorum.
//
// Allowed for: operator, auditor, socket.
func (c *Client) ClusterStatus(ctx context.Context) (api.Status, error) {
	return do[api.Status](ctx, c, api.ClusterStatus, nil)
}

// ClusterInit calls POST /v1/cluster/init. Creates a cluster with this node as its only member, and stores the initial
// operator set.
//
// Allowed for: socket.
func (c *Client) ClusterInit(ctx context.Context, request api.InitRequest) (api.InitResponse, error) {
	return do[api.InitResponse](ctx, c, api.ClusterInit, request)
}

// ClusterJoin calls POST /v1/cluster/join. Joins this node to a cluster, using a join token.
//
// Allowed for: socket.
func (c *Client) ClusterJoin(ctx context.Context, request api.JoinRequest) (api.JoinResponse, error) {
	return do[api.JoinResponse](ctx, c, api.ClusterJoin, request)
}

// ClusterRotate calls POST /v1/cluster/rotate-key. Replaces the node key. Fails while a ceremony involves the node, or
// if a member has not yet learnt of the previous rotation.
//
// Allowed for: socket.
func (c *Client) ClusterRotate(ctx context.Context, request api.RotateNodeKeyRequest) (api.RotateNodeKeyResponse, error) {
	return do[api.RotateNodeKeyResponse](ctx, c, api.ClusterRotate, request)
}

// ClusterReconnect calls POST /v1/cluster/reconnect. Notifies this node of other members' new addresses, when members
// have moved and cannot reach each other. Requires no quorum, and is safe to repeat.
//
// Allowed for: socket.
func (c *Client) ClusterReconnect(ctx context.Context, request api.ReconnectRequest) (api.ReconnectResponse, error) {
	return do[api.ReconnectResponse](ctx, c, api.ClusterReconnect, request)
}

// ClusterBackupConfirm calls POST /v1/cluster/backup/confirm. Confirms to the node that sent a backup that the file is
// stored and verified. A backup fetched with the header X-Custodian-Will-Confirm counts only once it is confirmed.
//
// Allowed for: operator, socket, fetcher.
func (c *Client) ClusterBackupConfirm(ctx context.Context, request api.BackupConfirmRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.ClusterBackupConfirm, request)
}

// ClusterBackupCheck calls POST /v1/cluster/backup/check. Reports whether a backup is out of date, in which case the
// caller should fetch a new one. Requires a quorum.
//
// Allowed for: operator, socket, fetcher.
func (c *Client) ClusterBackupCheck(ctx context.Context, request api.BackupCheckRequest) (api.BackupCheck, error) {
	return do[api.BackupCheck](ctx, c, api.ClusterBackupCheck, request)
}

// ClusterUpgrade calls POST /v1/cluster/upgrade. Completes an upgrade by enabling the newest command version that this
// node supports. Every member must support that version. Cannot be undone.
//
// Allowed for: operator.
func (c *Client) ClusterUpgrade(ctx context.Context, request api.UpgradeRequest) (api.Upgrade, error) {
	return do[api.Upgrade](ctx, c, api.ClusterUpgrade, request)
}

// ClusterResetTime calls POST /v1/cluster/reset-time. Sets the cluster's time back to the members' clocks, after nodes
// came to trust a later time.
//
// Allowed for: operator.
func (c *Client) ClusterResetTime(ctx context.Context, request api.ResetTimeRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.ClusterResetTime, request)
}

// MemberList calls GET /v1/members. Lists the members.
//
// Allowed for: operator, auditor, socket.
func (c *Client) MemberList(ctx context.Context) (api.Members, error) {
	return do[api.Members](ctx, c, api.MemberList, nil)
}

// MemberRemove calls POST /v1/members/remove. Removes a member and closes its connections. Fails if fewer share holders
// than the threshold would remain, or if the remaining reachable members would not form a quorum. Requires accept_loss
// if too few other members respond with a readable share. Requires accept_loss or accept_last_copy if the member has
// the last working device for a key, or may have the last copy of a quarantined key.
//
// Allowed for: operator.
func (c *Client) MemberRemove(ctx context.Context, request api.MemberRemoveRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.MemberRemove, request)
}

// TokenList calls GET /v1/tokens. Lists the join tokens. The cluster never knows their secrets.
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

// SecretSeal calls POST /v1/secret/seal. Unseals the node with its seal secret. If the node is already unsealed, it
// verifies the secret and records that a copy exists. The request is never repeated, and the caller wipes the secrets:
// see [Client.Enter].
//
// Allowed for: socket.
func (c *Client) SecretSeal(ctx context.Context, sealSecret []byte) (api.Health, error) {
	return enter[api.Health](ctx, c, api.SecretSeal, sealSecret)
}

// SecretPIN calls POST /v1/secret/pin. Submits the PIN of the node's device. The node tries the PIN only once. The
// request is never repeated, and the caller wipes the secrets: see [Client.Enter].
//
// Allowed for: socket.
func (c *Client) SecretPIN(ctx context.Context, pin []byte) (api.Health, error) {
	return enter[api.Health](ctx, c, api.SecretPIN, pin)
}

// SecretSOPIN calls POST /v1/secret/so-pin. Submits the SO-PIN for the next provisioning of the device. The node wipes
// the SO-PIN afterwards. The request is never repeated, and the caller wipes the secrets: see [Client.Enter].
//
// Allowed for: socket.
func (c *Client) SecretSOPIN(ctx context.Context, soPIN []byte) (api.Health, error) {
	return enter[api.Health](ctx, c, api.SecretSOPIN, soPIN)
}

// OperatorList calls GET /v1/operators. Returns the operator set that the node has verified and stored.
//
// Allowed for: operator, auditor, socket, approver.
func (c *Client) OperatorList(ctx context.Context) (api.OperatorSet, error) {
	return do[api.OperatorSet](ctx, c, api.OperatorList, nil)
}

// OperatorChain calls GET /v1/operators/chain. Lists the signed changes to the operator set after the specified number.
// The caller must verify them.
//
// Allowed for: operator, auditor, socket, approver, fetcher.
func (c *Client) OperatorChain(ctx context.Context, query api.ChainQuery) (api.GovernChain, error) {
	return do[api.GovernChain](ctx, c, api.OperatorChain, query)
}

// OperatorGovern calls POST /v1/operators/govern. Opens a ceremony that changes the operators, the number of approvals
// required, or the policy.
//
// Allowed for: operator.
func (c *Client) OperatorGovern(ctx context.Context, request api.GovernRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.OperatorGovern, request)
}

// OperatorMade calls GET /v1/operators/made. Lists the clients, join tokens, pending deletions and members created by
// one operator, or by all former operators.
//
// Allowed for: operator, auditor, socket.
func (c *Client) OperatorMade(ctx context.Context, query api.MadeQuery) (api.Made, error) {
	return do[api.Made](ctx, c, api.OperatorMade, query)
}

// OperatorAccept calls POST /v1/operators/accept. Makes the caller responsible for a former operator's client or
// pending deletion, which clears the status warning about it.
//
// Allowed for: operator.
func (c *Client) OperatorAccept(ctx context.Context, request api.AcceptRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.OperatorAccept, request)
}

// PolicyShow calls GET /v1/policy. Returns the cluster's policy for keys and DKEK shares.
//
// Allowed for: operator, user, auditor, socket.
func (c *Client) PolicyShow(ctx context.Context) (api.Policy, error) {
	return do[api.Policy](ctx, c, api.PolicyShow, nil)
}

// ClientList calls GET /v1/clients. Lists the clients: users, auditors, approvers and fetchers.
//
// Allowed for: operator, auditor, socket.
func (c *Client) ClientList(ctx context.Context) (api.Clients, error) {
	return do[api.Clients](ctx, c, api.ClientList, nil)
}

// ClientRemoved calls GET /v1/clients/removed. Lists the keys, tokens and logins of removed clients that have not been
// added again.
//
// Allowed for: operator, auditor, socket.
func (c *Client) ClientRemoved(ctx context.Context) (api.RemovedClients, error) {
	return do[api.RemovedClients](ctx, c, api.ClientRemoved, nil)
}

// ClientAdd calls POST /v1/clients. Adds a user, auditor, approver or fetcher. A user can authenticate with a token or
// a login instead of a key.
//
// Allowed for: operator.
func (c *Client) ClientAdd(ctx context.Context, request api.ClientAddRequest) (api.Client, error) {
	return do[api.Client](ctx, c, api.ClientAdd, request)
}

// ClientSet calls POST /v1/clients/set. Changes a user's prefixes, verbs or login, or any client's expiry. The client's
// limits are retained.
//
// Allowed for: operator.
func (c *Client) ClientSet(ctx context.Context, request api.ClientSetRequest) (api.ClientChange, error) {
	return do[api.ClientChange](ctx, c, api.ClientSet, request)
}

// ClientRemove calls POST /v1/clients/remove. Removes a client and closes its connections.
//
// Allowed for: operator.
func (c *Client) ClientRemove(ctx context.Context, request api.ClientRemoveRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.ClientRemove, request)
}

// ClientLimit calls POST /v1/clients/limit. Limits how often and during which hours a client may use a key, or the keys
// under a prefix.
//
// Allowed for: operator.
func (c *Client) ClientLimit(ctx context.Context, request api.ClientLimitRequest) (api.Client, error) {
	return do[api.Client](ctx, c, api.ClientLimit, request)
}

// ClientUnlimit calls POST /v1/clients/unlimit. Removes one of a client's limits.
//
// Allowed for: operator.
func (c *Client) ClientUnlimit(ctx context.Context, request api.ClientUnlimitRequest) (api.Client, error) {
	return do[api.Client](ctx, c, api.ClientUnlimit, request)
}

// AuditList calls GET /v1/audit. Lists the hash-chained audit records, oldest first.
//
// Allowed for: operator, auditor, socket.
func (c *Client) AuditList(ctx context.Context, query api.AuditQuery) (api.Audit, error) {
	return do[api.Audit](ctx, c, api.AuditList, query)
}

// DeviceList calls GET /v1/devices. Lists the members' devices with their last reported state.
//
// Allowed for: operator, auditor, socket.
func (c *Client) DeviceList(ctx context.Context) (api.Devices, error) {
	return do[api.Devices](ctx, c, api.DeviceList, nil)
}

// DeviceInfo calls GET /v1/device. Queries a node for the current state of its device.
//
// Allowed for: operator, auditor, socket.
func (c *Client) DeviceInfo(ctx context.Context, query api.DeviceQuery) (api.DeviceDetails, error) {
	return do[api.DeviceDetails](ctx, c, api.DeviceInfo, query)
}

// DeviceReplace calls POST /v1/device/replace. Opens a ceremony that provisions a node's blank device. Fails if the
// device already has the DKEK.
//
// Allowed for: operator.
func (c *Client) DeviceReplace(ctx context.Context, request api.ReplaceRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DeviceReplace, request)
}

// DeviceWipe calls POST /v1/device/wipe. Erases a device. Requires an operator's signature, except on the socket, where
// it erases only the node's own device. Fails if the device holds a key that has not been proven elsewhere. Requires
// accept_loss if it is the last working device for a key.
//
// Allowed for: operator, socket.
func (c *Client) DeviceWipe(ctx context.Context, request api.WipeRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.DeviceWipe, request)
}

// DeviceRetire calls POST /v1/device/retire. Records what became of a device that left the cluster with the DKEK:
// wiped, destroyed, lost or kept.
//
// Allowed for: operator.
func (c *Client) DeviceRetire(ctx context.Context, request api.RetireRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.DeviceRetire, request)
}

// DeviceAside calls POST /v1/device/aside. Adopts or deletes a quarantined object. Requires an operator's signature.
//
// Allowed for: operator.
func (c *Client) DeviceAside(ctx context.Context, request api.AsideRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.DeviceAside, request)
}

// DeviceReseal calls POST /v1/device/reseal. Re-encrypts the node's key, share and software device under a new seal
// secret. The request is never repeated, and the caller wipes the secrets: see [Client.Enter].
//
// Allowed for: socket.
func (c *Client) DeviceReseal(ctx context.Context, presentSealSecret, newSealSecret []byte) (api.Ack, error) {
	return enter[api.Ack](ctx, c, api.DeviceReseal, presentSealSecret, newSealSecret)
}

// DeviceResealPrepare calls POST /v1/device/reseal/prepare. Lets the node start with either seal secret. A start with
// the new one completes the change. The request is never repeated, and the caller wipes the secrets: see
// [Client.Enter].
//
// Allowed for: socket.
func (c *Client) DeviceResealPrepare(ctx context.Context, presentSealSecret, newSealSecret []byte) (api.Ack, error) {
	return enter[api.Ack](ctx, c, api.DeviceResealPrepare, presentSealSecret, newSealSecret)
}

// DevicePINChange calls POST /v1/device/pin/change. Changes the PIN of the node's device. The request is never
// repeated, and the caller wipes the secrets: see [Client.Enter].
//
// Allowed for: socket.
func (c *Client) DevicePINChange(ctx context.Context, presentPIN, newPIN []byte) (api.Ack, error) {
	return enter[api.Ack](ctx, c, api.DevicePINChange, presentPIN, newPIN)
}

// DevicePINUnblock calls POST /v1/device/pin/unblock. Uses the SO-PIN to set a new PIN and reset the retry counter. If
// either secret is empty, the node uses the value that it reads or derives itself. The request is never repeated, and
// the caller wipes the secrets: see [Client.Enter].
//
// Allowed for: socket.
func (c *Client) DevicePINUnblock(ctx context.Context, soPIN, newPIN []byte) (api.Ack, error) {
	return enter[api.Ack](ctx, c, api.DevicePINUnblock, soPIN, newPIN)
}

// DKEKStatus calls GET /v1/dkek. Returns the public state of the DKEK: the current set of shares, its epoch, its
// holders and the health of each share.
//
// Allowed for: operator, auditor, socket.
func (c *Client) DKEKStatus(ctx context.Context) (api.DKEK, error) {
	return do[api.DKEK](ctx, c, api.DKEKStatus, nil)
}

// DKEKCreate calls POST /v1/dkek/create. Opens a ceremony that generates the DKEK, distributes its shares and
// provisions every device.
//
// Allowed for: operator.
func (c *Client) DKEKCreate(ctx context.Context, request api.CreateDKEKRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKCreate, request)
}

// DKEKImport calls POST /v1/dkek/import. Opens a ceremony that imports an existing DKEK from share files, distributes
// new shares and provisions every device.
//
// Allowed for: operator.
func (c *Client) DKEKImport(ctx context.Context, request api.ImportDKEKRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKImport, request)
}

// SecretShares calls POST /v1/secret/shares. Submits DKEK shares for an import, or for a reshare from share files. The
// shares are concatenated, 32 bytes each, and their number must be the one approved for this node. The request is never
// repeated, and the caller wipes the secrets: see [Client.Enter].
//
// Allowed for: socket.
func (c *Client) SecretShares(ctx context.Context, shares []byte) (api.Ceremony, error) {
	return enter[api.Ceremony](ctx, c, api.SecretShares, shares)
}

// DKEKReshare calls POST /v1/dkek/reshare. Opens a ceremony that distributes new shares of the same DKEK.
//
// Allowed for: operator.
func (c *Client) DKEKReshare(ctx context.Context, request api.ReshareRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKReshare, request)
}

// DKEKRekey calls POST /v1/dkek/rekey. Opens one of two rekey ceremonies. The first distributes shares of a new DKEK
// and cannot be undone. The second wraps every key under the new DKEK.
//
// Allowed for: operator.
func (c *Client) DKEKRekey(ctx context.Context, request api.RekeyRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKRekey, request)
}

// DKEKRekeyCheck calls POST /v1/dkek/rekey-check. Reports what would block a rekey. Changes only the scratch devices,
// in which it tests rewrapping a key.
//
// Allowed for: operator.
func (c *Client) DKEKRekeyCheck(ctx context.Context, request api.RekeyHosts) (api.RekeyCheck, error) {
	return do[api.RekeyCheck](ctx, c, api.DKEKRekeyCheck, request)
}

// DKEKDrill calls POST /v1/dkek/drill. Opens a drill, which tests the shares and a sample of the wrapped keys on a
// scratch device.
//
// Allowed for: operator.
func (c *Client) DKEKDrill(ctx context.Context, request api.DrillRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKDrill, request)
}

// DKEKExport calls POST /v1/dkek/export. Opens a ceremony that exports the DKEK: a threshold of holders each write one
// share file.
//
// Allowed for: operator.
func (c *Client) DKEKExport(ctx context.Context, request api.ExportDKEKRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKExport, request)
}

// SecretShareKey calls POST /v1/secret/share-key. Returns the node's share file for the open export, encrypted with the
// submitted salt, key and IV. The release of the share is recorded first. The request is never repeated, and the caller
// wipes the secrets: see [Client.Enter].
//
// Allowed for: socket.
func (c *Client) SecretShareKey(ctx context.Context, shareKey []byte) (api.ShareFile, error) {
	return enter[api.ShareFile](ctx, c, api.SecretShareKey, shareKey)
}

// DKEKWritten calls POST /v1/dkek/written. Records that the node's share file, or a person's escrow file, has been
// written. The last file completes the export or escrow.
//
// Allowed for: socket.
func (c *Client) DKEKWritten(ctx context.Context, request api.WrittenRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKWritten, request)
}

// DKEKEscrow calls POST /v1/dkek/escrow. Opens a ceremony that distributes DKEK shares to people. Each share is
// encrypted to its owner's escrow key.
//
// Allowed for: operator.
func (c *Client) DKEKEscrow(ctx context.Context, request api.EscrowRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.DKEKEscrow, request)
}

// EscrowFetch calls POST /v1/dkek/escrow/file. Returns a person's file from an approved escrow. The release of the
// shares is recorded first.
//
// Allowed for: socket.
func (c *Client) EscrowFetch(ctx context.Context, request api.EscrowFileRequest) (api.EscrowFile, error) {
	return do[api.EscrowFile](ctx, c, api.EscrowFetch, request)
}

// CeremonyList calls GET /v1/ceremonies. Lists ceremonies, newest first, without the bytes that approvers sign. Can
// wait for a new ceremony. Approvers see only ceremonies whose approval rule includes them.
//
// Allowed for: operator, auditor, socket, approver.
func (c *Client) CeremonyList(ctx context.Context, query api.CeremonyListQuery) (api.Ceremonies, error) {
	return do[api.Ceremonies](ctx, c, api.CeremonyList, query)
}

// CeremonyShow calls GET /v1/ceremony. Returns one ceremony, with the exact bytes that operators sign. Can wait for a
// change.
//
// Allowed for: operator, auditor, socket, approver.
func (c *Client) CeremonyShow(ctx context.Context, query api.CeremonyQuery) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.CeremonyShow, query)
}

// CeremonyAttached calls GET /v1/ceremony/attached. Returns the data attached to a signing request, while its ceremony
// is open.
//
// Allowed for: operator, approver.
func (c *Client) CeremonyAttached(ctx context.Context, query api.AttachedQuery) (api.Attached, error) {
	return do[api.Attached](ctx, c, api.CeremonyAttached, query)
}

// CeremonyApprove calls POST /v1/ceremony/approve. Approves a ceremony with a signature over its request. Operators may
// submit anyone's signature, and approvers only their own.
//
// Allowed for: operator, approver.
func (c *Client) CeremonyApprove(ctx context.Context, request api.CeremonySignRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.CeremonyApprove, request)
}

// CeremonyDeny calls POST /v1/ceremony/deny. Denies an open ceremony. Requires the signature of an operator, or of an
// approver in the key's approval rule.
//
// Allowed for: operator, approver.
func (c *Client) CeremonyDeny(ctx context.Context, request api.CeremonySignRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.CeremonyDeny, request)
}

// KeyList calls GET /v1/keys. Returns one page of the keys that the caller may see, sorted by name.
//
// Allowed for: operator, user (list), auditor, approver.
func (c *Client) KeyList(ctx context.Context, query api.KeyListQuery) (api.Keys, error) {
	return do[api.Keys](ctx, c, api.KeyList, query)
}

// KeyShow calls GET /v1/key. Returns the details of one key and its versions.
//
// Allowed for: operator, user (list), auditor, approver.
func (c *Client) KeyShow(ctx context.Context, query api.KeyQuery) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyShow, query)
}

// KeyLastUses calls GET /v1/key/last-uses. Reports who last used each version of a key, or one version. The node
// queries all members.
//
// Allowed for: operator, user (manage), auditor.
func (c *Client) KeyLastUses(ctx context.Context, query api.KeyQuery) (api.LastUses, error) {
	return do[api.LastUses](ctx, c, api.KeyLastUses, query)
}

// KeyPublic calls GET /v1/key/public. Returns the public key of a key version. Fails with not_allowed for AES keys,
// which have none.
//
// Allowed for: operator, user (list), auditor, approver.
func (c *Client) KeyPublic(ctx context.Context, query api.KeyQuery) (api.PublicKey, error) {
	return do[api.PublicKey](ctx, c, api.KeyPublic, query)
}

// KeyCreate calls POST /v1/keys. Creates a key. Responds once the key is committed and proven to work in a device.
//
// Allowed for: operator, user (create).
func (c *Client) KeyCreate(ctx context.Context, request api.KeyCreateRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyCreate, request)
}

// KeyImport calls POST /v1/key/import. Imports a key that was wrapped elsewhere under the cluster's DKEK. Under dual
// control or an approval rule, adding a version to an existing key requires approvals. Responds once the key is
// committed and proven to work in a device.
//
// Allowed for: operator.
func (c *Client) KeyImport(ctx context.Context, request api.KeyImportRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyImport, request)
}

// KeyImportOpen calls POST /v1/key/import/open. Opens a ceremony that imports private keys that are not wrapped. The
// ceremony specifies the one node that receives them, and a public key to encrypt them to.
//
// Allowed for: operator.
func (c *Client) KeyImportOpen(ctx context.Context, request api.PrivateImportRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.KeyImportOpen, request)
}

// KeyImportSend calls POST /v1/key/import/keys. Sends the encrypted private keys to the node that the import ceremony
// specifies. After approval, the node imports them and completes the ceremony.
//
// Allowed for: operator.
func (c *Client) KeyImportSend(ctx context.Context, request api.PrivateKeysRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.KeyImportSend, request)
}

// KeyExport calls POST /v1/key/export. Opens a ceremony that exports one key version, wrapped under the DKEK.
//
// Allowed for: operator.
func (c *Client) KeyExport(ctx context.Context, request api.KeyExportRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.KeyExport, request)
}

// KeyFetch calls POST /v1/key/export/file. Returns the file of an approved export to the operator who requested it,
// until the export expires. Each download is recorded first.
//
// Allowed for: operator.
func (c *Client) KeyFetch(ctx context.Context, request api.KeyFileRequest) (api.KeyFile, error) {
	return do[api.KeyFile](ctx, c, api.KeyFetch, request)
}

// KeyRotate calls POST /v1/key/rotate. Rotates a key by adding a new version. Only an operator can rotate a disabled
// key. Under an approval rule, a rotation requires approvals.
//
// Allowed for: operator, user (rotate).
func (c *Client) KeyRotate(ctx context.Context, request api.KeyRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyRotate, request)
}

// KeySchedule calls POST /v1/key/schedule. Sets or removes a key's rotation schedule. Under an approval rule, setting
// one requires approvals.
//
// Allowed for: operator, user (rotate).
func (c *Client) KeySchedule(ctx context.Context, request api.KeyScheduleRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeySchedule, request)
}

// KeySet calls POST /v1/key/set. Opens a ceremony that changes which clients a key is restricted to, or its number of
// copies. The operators must approve it, as must the approvers in the key's approval rule.
//
// Allowed for: operator.
func (c *Client) KeySet(ctx context.Context, request api.KeySetRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.KeySet, request)
}

// KeyCertificateShow calls GET /v1/key/certificate. Returns the certificate chain of a key version.
//
// Allowed for: operator, user (list), auditor, approver.
func (c *Client) KeyCertificateShow(ctx context.Context, query api.KeyQuery) (api.Certificate, error) {
	return do[api.Certificate](ctx, c, api.KeyCertificateShow, query)
}

// KeyCertificateSet calls POST /v1/key/certificate. Replaces or removes the certificate chain of a key version. Fails
// if the chain is out of order or belongs to another key.
//
// Allowed for: operator, user (manage).
func (c *Client) KeyCertificateSet(ctx context.Context, request api.KeyCertificateRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyCertificateSet, request)
}

// KeySigned calls POST /v1/key/signed. Records a certificate or a CRL that the key has signed. The body may have up to
// 64 MiB.
//
// Allowed for: operator, user (sign).
func (c *Client) KeySigned(ctx context.Context, request api.KeySignedRequest) (api.KeySignedResponse, error) {
	return do[api.KeySignedResponse](ctx, c, api.KeySigned, request)
}

// KeyIssued calls GET /v1/key/issued. Lists the recorded certificates that a key has issued.
//
// Allowed for: operator, user (list), auditor, approver.
func (c *Client) KeyIssued(ctx context.Context, query api.CAQuery) (api.IssuedCertificates, error) {
	return do[api.IssuedCertificates](ctx, c, api.KeyIssued, query)
}

// KeyRevocations calls GET /v1/key/revocations. Returns the recorded revocations of a key, from which its next CRL is
// built. It requires a quorum.
//
// Allowed for: operator, user (list), auditor, approver.
func (c *Client) KeyRevocations(ctx context.Context, query api.CAQuery) (api.Revocations, error) {
	return do[api.Revocations](ctx, c, api.KeyRevocations, query)
}

// KeyAttestationShow calls GET /v1/key/attestation. Returns the attestation that a device signed when it generated a
// key version, with the device's certificates, or the reason why there is none.
//
// Allowed for: operator, user (list), auditor, approver.
func (c *Client) KeyAttestationShow(ctx context.Context, query api.KeyQuery) (api.Attestation, error) {
	return do[api.Attestation](ctx, c, api.KeyAttestationShow, query)
}

// KeyAttestationAdd calls POST /v1/key/attestation. Adds a device's attestation to an imported key version. The node
// does not verify it, and never replaces an existing one.
//
// Allowed for: operator.
func (c *Client) KeyAttestationAdd(ctx context.Context, request api.KeyAttestationRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyAttestationAdd, request)
}

// KeyEnable calls POST /v1/key/enable. Enables key versions that were disabled.
//
// Allowed for: operator, user (manage).
func (c *Client) KeyEnable(ctx context.Context, request api.KeyRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyEnable, request)
}

// KeyDisable calls POST /v1/key/disable. Disables key versions, so that they cannot be used.
//
// Allowed for: operator, user (manage).
func (c *Client) KeyDisable(ctx context.Context, request api.KeyRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyDisable, request)
}

// KeyEnableMarked calls POST /v1/key/enable-marked. Enables only the key versions that were disabled with the specified
// mark. Succeeds even if there are none.
//
// Allowed for: operator, user (manage).
func (c *Client) KeyEnableMarked(ctx context.Context, request api.KeyMarkRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyEnableMarked, request)
}

// KeyDisableMarked calls POST /v1/key/disable-marked. Disables key versions, and marks those that were enabled. The
// mark is cleared when a version is enabled, deleted or disabled in any other way, and by a restore or recovery.
//
// Allowed for: operator, user (manage).
func (c *Client) KeyDisableMarked(ctx context.Context, request api.KeyMarkRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyDisableMarked, request)
}

// KeyDelete calls POST /v1/key/delete. Schedules key versions for deletion. They are destroyed on all nodes after a
// waiting period.
//
// Allowed for: operator, user (manage).
func (c *Client) KeyDelete(ctx context.Context, request api.KeyDeleteRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyDelete, request)
}

// KeyUndelete calls POST /v1/key/undelete. Cancels a pending deletion. Accepts the same version ranges as a deletion.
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

// KeyDestroyExcept calls POST /v1/key/destroy-except. Marks a key version as destroyed, except on nodes that will not
// confirm the destruction.
//
// Allowed for: operator.
func (c *Client) KeyDestroyExcept(ctx context.Context, request api.DestroyExceptRequest) (api.Key, error) {
	return do[api.Key](ctx, c, api.KeyDestroyExcept, request)
}

// KeyRuleList calls GET /v1/key/rules. Lists the approval rules of keys.
//
// Allowed for: operator, auditor, socket, approver.
func (c *Client) KeyRuleList(ctx context.Context, query api.KeyRuleQuery) (api.KeyRules, error) {
	return do[api.KeyRules](ctx, c, api.KeyRuleList, query)
}

// KeyRuleSet calls POST /v1/key/rule. Opens a ceremony that changes a key's approval rule. The current rule determines
// who must approve the change. If there is no rule, the operators must.
//
// Allowed for: operator.
func (c *Client) KeyRuleSet(ctx context.Context, request api.KeyRuleRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.KeyRuleSet, request)
}

// KeyUses calls POST /v1/key/request. Opens a ceremony that grants the caller a number of operations with a key that
// requires approval, or returns an identical ceremony that is already open. A single operation opens its own ceremony
// automatically.
//
// Allowed for: operator, user.
func (c *Client) KeyUses(ctx context.Context, request api.KeyUsesRequest) (api.Ceremony, error) {
	return do[api.Ceremony](ctx, c, api.KeyUses, request)
}

// KeySign calls POST /v1/key/sign. Signs digests, or whole messages for Ed25519. Accepts a batch of inputs in the items
// field, unless the key requires approval. Check each result for an error, and resend any items that have no result.
//
// Allowed for: operator, user (sign).
func (c *Client) KeySign(ctx context.Context, request api.SignRequest) (api.SignResponse, error) {
	return do[api.SignResponse](ctx, c, api.KeySign, request)
}

// KeyVerify calls POST /v1/key/verify. Verifies a signature with the public key that the cluster stores.
//
// Allowed for: operator, user (verify).
func (c *Client) KeyVerify(ctx context.Context, request api.VerifyRequest) (api.VerifyResponse, error) {
	return do[api.VerifyResponse](ctx, c, api.KeyVerify, request)
}

// KeyEncrypt calls POST /v1/key/encrypt. Encrypts data with AES-GCM in the device, or with RSA-OAEP using the public
// key. Accepts a batch of inputs in the items field, unless the key requires approval. Check each result for an error,
// and resend any items that have no result.
//
// Allowed for: operator, user (encrypt).
func (c *Client) KeyEncrypt(ctx context.Context, request api.EncryptRequest) (api.EncryptResponse, error) {
	return do[api.EncryptResponse](ctx, c, api.KeyEncrypt, request)
}

// KeyDecrypt calls POST /v1/key/decrypt. Decrypts data. Accepts a batch of inputs in the items field, unless the key
// requires approval. Check each result for an error, and resend any items that have no result.
//
// Allowed for: operator, user (decrypt).
func (c *Client) KeyDecrypt(ctx context.Context, request api.DecryptRequest) (api.DecryptResponse, error) {
	return do[api.DecryptResponse](ctx, c, api.KeyDecrypt, request)
}

// KeyDerive calls POST /v1/key/derive. Derives a shared secret from a peer's public key, using ECDH.
//
// Allowed for: operator, user (derive).
func (c *Client) KeyDerive(ctx context.Context, request api.DeriveRequest) (api.DeriveResponse, error) {
	return do[api.DeriveResponse](ctx, c, api.KeyDerive, request)
}

// KeyMAC calls POST /v1/key/mac. Computes an AES-CMAC or an HMAC. Accepts a batch of inputs in the items field, unless
// the key requires approval. Check each result for an error, and resend any items that have no result.
//
// Allowed for: operator, user (mac).
func (c *Client) KeyMAC(ctx context.Context, request api.MACRequest) (api.MACResponse, error) {
	return do[api.MACResponse](ctx, c, api.KeyMAC, request)
}

// PlanList calls GET /v1/plans. Lists the plans in this node's memory, without their documents. Approvers see only
// plans that need their approval.
//
// Allowed for: operator, auditor, socket, approver.
func (c *Client) PlanList(ctx context.Context) (api.PostedPlans, error) {
	return do[api.PostedPlans](ctx, c, api.PlanList, nil)
}

// PlanShow calls GET /v1/plan. Returns one plan with its signed document, which the caller must verify.
//
// Allowed for: operator, auditor, socket, approver.
func (c *Client) PlanShow(ctx context.Context, query api.PlanQuery) (api.PostedPlan, error) {
	return do[api.PostedPlan](ctx, c, api.PlanShow, query)
}

// PlanPost calls POST /v1/plans. Publishes a plan and the caller's progress on this node, so that others can fetch
// them. The node stores both in memory only, and does not act on them.
//
// Allowed for: operator, approver.
func (c *Client) PlanPost(ctx context.Context, request api.PlanPostRequest) (api.PostedPlan, error) {
	return do[api.PostedPlan](ctx, c, api.PlanPost, request)
}

// SetupPrepare calls POST /v1/setup/prepare. Specifies the operators who may add this node to a cluster. The setting
// lasts until the node stops.
//
// Allowed for: socket.
func (c *Client) SetupPrepare(ctx context.Context, request api.SetupPrepareRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.SetupPrepare, request)
}

// SetupCheck calls POST /v1/setup/check. Reports whether a prepared node can create or join a cluster. Changes nothing.
//
// Allowed for: operator, socket.
func (c *Client) SetupCheck(ctx context.Context, request api.SetupCheckRequest) (api.SetupState, error) {
	return do[api.SetupState](ctx, c, api.SetupCheck, request)
}

// SetupEnter calls POST /v1/setup/enter. Instructs a prepared node to create or join a cluster, according to a plan
// that enough of its operators have signed.
//
// Allowed for: operator.
func (c *Client) SetupEnter(ctx context.Context, request api.SetupEnterRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.SetupEnter, request)
}

// EscrowCollect calls POST /v1/dkek/escrow/collect. Returns a person's encrypted escrow file, or records that the file
// is stored. The escrow must be approved, and must be part of a plan or have allow_collection set. Send the request to
// the node that writes the file.
//
// Allowed for: operator.
func (c *Client) EscrowCollect(ctx context.Context, request api.EscrowCollectRequest) (api.EscrowFile, error) {
	return do[api.EscrowFile](ctx, c, api.EscrowCollect, request)
}

// EscrowSend calls POST /v1/dkek/escrow/send. Delivers one encrypted share to a node that is waiting for it during an
// approved reshare from files.
//
// Allowed for: operator.
func (c *Client) EscrowSend(ctx context.Context, request api.EscrowSendRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.EscrowSend, request)
}

// DKEKNeedsShow calls GET /v1/dkek/supply. Lists the DKEKs that this node needs from the escrow. A node with hardware
// does not store the DKEK if the threshold is 1.
//
// Allowed for: operator.
func (c *Client) DKEKNeedsShow(ctx context.Context) (api.DKEKNeeds, error) {
	return do[api.DKEKNeeds](ctx, c, api.DKEKNeedsShow, nil)
}

// DKEKSupply calls POST /v1/dkek/supply. Delivers one encrypted share of an escrow to a node that needs its DKEK. The
// node holds the DKEK in memory until the ceremony ends.
//
// Allowed for: operator.
func (c *Client) DKEKSupply(ctx context.Context, request api.DKEKSupplyRequest) (api.Ack, error) {
	return do[api.Ack](ctx, c, api.DKEKSupply, request)
}

// RestoreStage calls POST /v1/restore/stage. Verifies the state of a restore that enough operators have signed, and
// holds it in memory. To send the state, append its snapshot to the JSON object, with the type
// application/vnd.keycustodian.restore.
//
// Allowed for: operator.
func (c *Client) RestoreStage(ctx context.Context, request api.RestoreStageRequest) (api.RestoreProgress, error) {
	return do[api.RestoreProgress](ctx, c, api.RestoreStage, request)
}

// RestoreSwitch calls POST /v1/restore/switch. Replaces the node's log with the staged state, and reopens the node. The
// node must have no leader, and its log must end where the statement specifies. On a host program's log, only the
// leader appends the state, and no node reopens.
//
// Allowed for: operator.
func (c *Client) RestoreSwitch(ctx context.Context, request api.SignedRestore) (api.RestoreProgress, error) {
	return do[api.RestoreProgress](ctx, c, api.RestoreSwitch, request)
}

// RestoreEvidence calls GET /v1/restore/evidence. Reports what this node has stored about its cluster, for a restore.
// Requires no quorum.
//
// Allowed for: operator.
func (c *Client) RestoreEvidence(ctx context.Context) (api.Evidence, error) {
	return do[api.Evidence](ctx, c, api.RestoreEvidence, nil)
}
