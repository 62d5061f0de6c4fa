package verify

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// This file checks the ceremonies that change, export or import a key. In each check, req is the
// ceremony request that an untrusted node has written for the operator to sign, and must be of the
// matching kind. The other arguments describe what the operator requested.

// KeyPolicyChange checks that req makes exactly the requested change to a key's policy, that is, to
// its list of clients and its options.
//
// The expected policy is computed from the previous policy in req, which is not verified here. If
// the node has misstated the previous policy, the state machine rejects the change.
func KeyPolicyChange(req *fsm.CeremonyRequest, want api.KeySetRequest) error {
	var parseErr error // collects the errors of all calls to parse
	parse := func(texts []string) (fingerprints []dkek.Fingerprint) {
		// The texts may have come from a node, so they can be invalid.
		for _, text := range texts {
			fingerprint, err := client.ParseFingerprint(text)
			fingerprints = append(fingerprints, dkek.Fingerprint(fingerprint))
			parseErr = errors.Join(parseErr, err)
		}
		return fingerprints
	}
	edit := fsm.KeyPolicyEdit{
		KeyOptionsEdit: fsm.KeyOptionsEdit(want.KeyOptionsEdit),
		AnyClient:      want.AnyClient,
		Clients:        parse(want.Clients),
		AddClients:     parse(want.AddClients),
		RemoveClients:  parse(want.RemoveClients),
	}
	wantPolicy, err := edit.Apply(req.KeyPolicy.Before)
	isValidEdit := parseErr == nil && err == nil
	if !isValidEdit || req.KeyPolicy.Name != want.Key || !wantPolicy.Equal(req.KeyPolicy.After) {
		return fmt.Errorf("the node proposed a change to key %s that you did not request", req.KeyPolicy.Name)
	}
	return nil
}

// KeyExport checks that req exports the key that keyRef names, and that only the caller with the
// fingerprint requester may fetch it. keyRef is NAME@VERSION, or NAME to accept any version.
func KeyExport(req *fsm.CeremonyRequest, keyRef, requester string) error {
	name, version, hasVersion := strings.Cut(keyRef, "@")
	if req.Export.Name != name || (hasVersion && strconv.FormatUint(req.Export.N, 10) != version) {
		return fmt.Errorf("the node proposed to export %.128s@%d, which you did not request",
			req.Export.Name, req.Export.N)
	}
	if recipient := req.Export.To.String(); recipient != requester {
		return fmt.Errorf("the node proposed to export the key to someone else (fingerprint %s)", recipient)
	}
	return nil
}

// KeyImport checks that req imports the requested private keys, under the requested name, type and
// settings. If want.Node is set, it must be a node ID, and the keys must be sent to that node.
func KeyImport(req *fsm.CeremonyRequest, want api.PrivateImportRequest) error {
	recipients, err := trust.VerifiedRecipients(req) // an import has exactly one recipient
	if err != nil {
		return err
	}
	sameKey := func(got fsm.ImportedKey, requested api.ImportedKey) bool {
		// Source is a hash that identifies the key material.
		return got.Version == uint64(requested.Version) && got.Source.String() == requested.Source
	}
	terms := req.Import
	sameNameAndType := terms.Name == want.Name && string(terms.Type) == want.Type
	switch {
	case !sameNameAndType || !slices.EqualFunc(terms.Keys, want.Keys, sameKey):
		return fmt.Errorf("the node proposed an import as %.128s whose name, type or keys differ from your request",
			terms.Name)
	case !importSettingsMatch(terms, want):
		return fmt.Errorf("the node proposed key settings that you did not request for key %.128s (labels, clients, "+
			"usage, copies or legacy algorithms), so the import must not be approved", terms.Name)
	case want.Node != "" && recipients[0].Node.Node.String() != want.Node:
		return fmt.Errorf("the keys would be sent to node %s, which you did not request; "+
			"that node would see them unencrypted", recipients[0].Node.Node)
	}
	return nil
}

// importSettingsMatch reports whether an import gives the key the requested labels, clients, usage,
// options and permission to use legacy algorithms.
func importSettingsMatch(terms *fsm.ImportTerms, want api.PrivateImportRequest) bool {
	got := apiform.KeySettings(terms.KeySettings)
	if !maps.Equal(got.Labels, want.Labels) || !sameSetFold(got.Clients, want.Clients) {
		return false
	}
	// The usage is the set of verbs that the key allows. If want specifies none,
	// a new key gets the default for its type.
	hasDefaultUsage := len(want.Usage) == 0 && terms.Usage == fsm.DefaultUsage(terms.Type)
	usageMatches := hasDefaultUsage || sameSetFold(got.Usage, want.Usage)
	return usageMatches && got.KeyOptions == want.KeyOptions && got.Legacy == want.Legacy
}

// sameSetFold reports whether a and b have the same elements, ignoring order, duplicates and case.
func sameSetFold[T ~string](a, b []T) bool {
	isSubset := func(subset, set []T) bool {
		for _, x := range subset {
			if !slices.ContainsFunc(set, func(y T) bool { return strings.EqualFold(string(x), string(y)) }) {
				return false
			}
		}
		return true
	}
	return isSubset(a, b) && isSubset(b, a)
}
