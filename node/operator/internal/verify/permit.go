package verify

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// Under dual control, one operator alone cannot make certain changes, such as adding a client. The
// node that receives such a request opens a ceremony for a permit ([fsm.Permit]) instead, which
// describes the change. The requester's program approves that permit without showing it, so it must
// first check that the node has described the change that was requested. This file has that check,
// and the corresponding one for a change of the cluster's policy.

// A GuardedRequest is an API request that may need an approved permit under dual control.
type GuardedRequest interface {
	api.ClientAddRequest | api.ClientSetRequest | api.ClientLimitRequest | api.ClientUnlimitRequest |
		api.TokenCreateRequest | api.KeyDeleteRequest | api.MemberRemoveRequest | api.WipeRequest | api.AsideRequest |
		api.KeyScheduleRequest
}

// PermitMatches reports whether permit allows the change in request and nothing more, except that
// the lifetime of a join token may differ by up to a minute. It does not check the requester, permit.By.
//
// For a change to an existing client, the expected result is computed from the previous permissions
// in permit.Before, which are not verified here. If the node has misstated them, the state machine
// rejects the change.
func PermitMatches[R GuardedRequest](permit *fsm.Permit, request R) bool {
	switch req := any(request).(type) {
	case api.ClientAddRequest:
		// Client and Before are the client's permissions after and before the change.
		return permit.Client != nil && permit.Before == nil && newClientMatches(permit.Client, req)

	case api.ClientSetRequest:
		return updatesSameClient(permit, req.Client) && updatedClientMatches(permit.Client, permit.Before, req)

	case api.ClientLimitRequest:
		return PermitMatches(permit, api.ClientSetRequest{Client: req.Client, Limits: []api.Limit{req.Limit}})

	case api.ClientUnlimitRequest:
		// Removing a limit is the same as setting one that restricts nothing.
		return PermitMatches(permit, api.ClientSetRequest{Client: req.Client, Limits: []api.Limit{{Keys: req.Keys}}})

	case api.TokenCreateRequest: // creates a join token
		// Covers compares the two permits, with the tolerance for the lifetime. By is copied so that
		// it always matches.
		return permit.Covers(&fsm.Permit{
			By:    permit.By,
			Token: &fsm.TokenTerms{Name: req.Name, Seconds: req.ExpiresSeconds},
		})

	case api.KeyDeleteRequest:
		if permit.Delete == nil {
			return false
		}
		// A key is deleted after a delay, which the permit has in After. There, 0 selects the delay in the
		// cluster's policy, so a request for an immediate deletion becomes a delay of 1 ms.
		var delayMillis int64
		if req.AfterSeconds != nil {
			delayMillis = max(*req.AfterSeconds*1000, 1)
		}
		return permit.Delete.After == delayMillis && permit.Delete.Ref() == req.Key

	case api.KeyScheduleRequest:
		want := fsm.RotationTerms{Name: req.Key, Every: req.RotateEverySeconds * 1000}
		return want.Every != 0 && permit.Rotate != nil && *permit.Rotate == want

	case api.MemberRemoveRequest:
		// A removal needs a permit only if the request sets AcceptLoss, which allows it to leave fewer
		// readable shares than the threshold. Any other request must not lead to such a permit.
		return req.AcceptLoss && permit.Remove != nil && permit.Remove.Node.String() == req.Node

	case api.WipeRequest: // erases a device
		return permitMatchesDeviceCommand(permit, req.Statement)

	case api.AsideRequest: // acts on a quarantined object in a device
		return permitMatchesDeviceCommand(permit, req.Statement)
	}
	return false
}

// newClientMatches reports whether a new client has exactly the identity, expiry and permissions
// that req specifies.
func newClientMatches(client *fsm.ClientPermissions, req api.ClientAddRequest) bool {
	sameIdentity := credentialMatches(client, req) && client.Name == req.Name && string(client.Role) == string(req.Role)
	sameAccess := wire.SameSet(client.Prefixes, req.Prefixes) && wire.SameSet(client.Verbs.Names(), req.Verbs)
	if !sameIdentity || !sameAccess {
		return false
	}
	return clientExpiryMatches(client, 0 /* no expiry by default */, req.EndsAt, req.ValidForSeconds) &&
		limitsMatch(client, nil /* no previous limits */, req.Limits...)
}

// updatedClientMatches reports whether after is the result of applying req to a client whose
// permissions were before. It compares the expiry, login, limits, key prefixes and verbs.
func updatedClientMatches(after, before *fsm.ClientPermissions, req api.ClientSetRequest) bool {
	defaultExpiry := before.Ends
	if req.Forever {
		defaultExpiry = 0
	}
	if !clientExpiryMatches(after, defaultExpiry, req.EndsAt, req.ValidForSeconds) {
		return false
	}
	wantLogin := before.Login.With((*fsm.LoginChange)(req.Login))
	if !after.Login.Equal(wantLogin) || !limitsMatch(after, before.Limits, req.Limits...) {
		return false
	}
	return editedListMatches(after.Prefixes, before.Prefixes, req.Prefixes, req.RemovePrefixes, req.AddPrefixes) &&
		editedListMatches(after.Verbs.Names(), before.Verbs.Names(), req.Verbs, req.RemoveVerbs, req.AddVerbs)
}

// credentialMatches reports whether a new client authenticates with the public key, client token or
// login that req specifies. A fingerprint identifies each of these.
func credentialMatches(client *fsm.ClientPermissions, req api.ClientAddRequest) bool {
	switch {
	case client.Auth != fsm.ClientAuth(req.Auth):
		return false
	case client.Auth == fsm.AuthToken || (client.Auth == fsm.AuthKey && len(req.Public) == 0):
		// The request has only the fingerprint, in hexadecimal.
		return strings.EqualFold(client.Fingerprint.String(), req.Fingerprint)
	case client.Auth == fsm.AuthLogin:
		// There is no need to compare client.Login too: fsm.ParseCeremonyRequest has checked that
		// the fingerprint of a new login is derived from it.
		return client.Fingerprint == (*fsm.LoginBinding)(req.Login).Fingerprint()
	}
	// An elliptic curve key has several encodings, and the fingerprint is that of the normalised one.
	return client.Fingerprint == fsm.FingerprintOf(publickey.NormaliseSPKI(req.Public))
}

// clientExpiryMatches reports whether a client has the requested expiry. A request specifies either
// a time (expiresAt), a duration (validForSeconds), or neither. In the last case the client must
// have defaultExpiry, which is in Unix milliseconds, or 0 for no expiry.
func clientExpiryMatches(
	client *fsm.ClientPermissions, defaultExpiry int64, expiresAt *time.Time, validForSeconds int64,
) bool {
	wantExpiry := defaultExpiry
	if expiresAt != nil {
		wantExpiry = expiresAt.UnixMilli()
	} else if validForSeconds != 0 {
		wantExpiry = 0 // the permit has the duration in ValidFor, in milliseconds, instead
	}
	return client.Ends == wantExpiry && client.ValidFor == validForSeconds*1000
}

// editedListMatches reports whether after is the result of editing before, ignoring order and
// duplicates. The edit first replaces the whole list, unless replace is empty. It then removes the
// elements of remove, and finally adds those of add.
func editedListMatches[T ~string](after, before []string, replace, remove, add []T) bool {
	want := slices.Clone(replace)
	if len(replace) == 0 {
		for _, x := range before {
			want = append(want, T(x))
		}
	}
	want = slices.DeleteFunc(want, func(x T) bool { return slices.Contains(remove, x) })
	return wire.SameSet(after, append(want, add...))
}

// updatesSameClient reports whether permit changes the existing client with the given name or
// fingerprint, and preserves that client's identity and role.
func updatesSameClient(permit *fsm.Permit, nameOrFingerprint string) bool {
	before, after := permit.Before, permit.Client
	if before == nil || after == nil {
		return false
	}
	isRequested := before.Name == nameOrFingerprint || before.Fingerprint.String() == nameOrFingerprint
	sameIdentity := after.Name == before.Name && after.Fingerprint == before.Fingerprint && after.Auth == before.Auth
	return isRequested && sameIdentity && after.Role == before.Role
}

// limitsMatch reports whether a client's limits on key operations are the result of applying
// changes to previous. Each change replaces the limit that has the same key pattern (Keys), or adds
// one. A change that restricts neither the count nor the hours removes that limit.
func limitsMatch(client *fsm.ClientPermissions, previous []fsm.UseLimit, changes ...api.Limit) bool {
	// The API and the state machine have different types for a limit, so compare limits as text.
	textByPattern := func(limits []fsm.UseLimit) map[string]string {
		texts := map[string]string{}
		for _, limit := range limits {
			texts[limit.Keys] = wire.FormatLimit(apiform.Limit(limit))
		}
		return texts
	}
	want := textByPattern(previous)
	for _, change := range changes {
		want[change.Keys] = wire.FormatLimit(change)
		if !wire.LimitHasEffect(change) {
			delete(want, change.Keys)
		}
	}
	return maps.Equal(textByPattern(client.Limits), want)
}

// permitMatchesDeviceCommand reports whether permit is the one that a device command needs.
// statement is the command: an encoded [fsm.DeviceStatement] from the caller's own request.
func permitMatchesDeviceCommand(permit *fsm.Permit, statement []byte) bool {
	var command fsm.DeviceStatement
	signed := fsm.Signed{Statement: statement}
	if err := signed.DecodeUnverified(&command); err != nil {
		return false
	}
	// command.Permit builds the permit that the command needs, and Covers compares the two. If the command
	// needs no permit, command.Permit returns nil, and the result is false.
	return command.Permit(permit.By).Covers(permit)
}

// ProposedPolicy checks that the proposal of an operator change contains the policy want. It does
// not check the proposed operators.
//
// Two settings of a policy are safeguards: rebuild mode, in which no key can be used, and required
// auditing. An operator changes the policy by editing the one that a node reports. That node could
// omit a safeguard that is on, and the operator would then turn it off unknowingly. The proposal may
// therefore turn either one off only if want sets it to false explicitly.
func ProposedPolicy(want api.Policy, proposal *fsm.Proposal) error {
	if proposal.EndsRebuild && !describe.EndsRebuild(want) {
		return errors.New("the node proposed to end the rebuild, which you did not request")
	}
	if proposal.EndsRequireAudit && !describe.DisablesRequireAudit(want) {
		return errors.New("the node proposed to turn required auditing off, which you did not request")
	}
	if got := apiform.Policy(proposal.Policy); !wire.SamePolicy(want, got) {
		return fmt.Errorf("the node proposed a policy that you did not request: %s", describe.Policy(got))
	}
	return nil
}
