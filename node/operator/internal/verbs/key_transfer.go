package verbs

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// A ceremony is a procedure that runs only after enough operators have signed its request. ExportKey and OpenKeyImport
// each pass Verbs.open an intent, which describes the ceremony to open. Its callbacks are:
//
//   - send, which has a node compose the ceremony request;
//   - check, which compares that request with the caller's parameters, because the node may be malicious;
//   - confirm, which may prompt the caller about a choice that was left to the node;
//   - checkReuse, which decides whether the ceremony from an earlier run of the command is still usable.

// ExportKey opens and approves the ceremony that allows the caller to fetch one wrapped key with [Verbs.FetchKey].
func (v *Verbs) ExportKey(ctx context.Context, params api.KeyExportRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		_, caller, err := v.Signer(ctx)
		if err != nil {
			return intent{}, err
		}
		check := func(request *fsm.CeremonyRequest) error { return verify.KeyExport(request, params.Key, caller) }
		checkReuse := func(request *fsm.CeremonyRequest) error {
			if err := v.checkNoRekeySince(ctx, request.Ceremony); err != nil {
				return err
			}
			if strings.Contains(params.Key, "@") {
				return nil // check has already compared the explicit version
			}
			// A name without a version refers to the newest, and the key may have been rotated since.
			key, err := v.Client.KeyShow(v.WithTrace(ctx), api.KeyQuery{Key: params.Key})
			return cmp.Or(err, verify.Equal("version", request.Export.N, uint64(key.Newest)))
		}
		send := bindRequest(v.Client.KeyExport, params)
		return intent{
			kind: fsm.CeremonyKeyExport, terms: params.CeremonyTerms, send: send, check: check, checkReuse: checkReuse,
		}, nil
	})
}

// checkNoRekeySince returns an error if the DKEK was replaced after an export was opened. Such an export stays open,
// but refers to a wrapped key that the nodes no longer release.
func (v *Verbs) checkNoRekeySince(ctx context.Context, id fsm.CeremonyID) error {
	status, err := v.Client.DKEKStatus(v.WithTrace(ctx))
	if err != nil {
		return err
	}
	if status.Rekey == nil || status.Rekey.ReplacedAt == nil {
		return nil
	}
	c, err := v.Client.CeremonyShow(v.WithTrace(ctx), api.CeremonyQuery{ID: id.String()})
	if err == nil && !c.OpenedAt.After(*status.Rekey.ReplacedAt) {
		return errors.New("the DKEK was replaced after the export was requested, so a new export is required")
	}
	return err
}

// FetchKey returns the wrapped key file of an approved export. It verifies that the pinned operators approved the
// export of exactly this wrapped key, and warns of certificates that the file omits.
func (v *Verbs) FetchKey(ctx context.Context, c api.Ceremony) ([]byte, error) {
	operators, err := v.PinnedOperators(ctx)
	if err != nil {
		return nil, err
	}
	req, err := v.verifyRequest(ctx, operators, c)
	if err != nil {
		return nil, err
	}
	if req.Export == nil {
		return nil, cause.NotAKeyExport.New("ceremony %s (%s) is not a key export", c.ID, req.Kind)
	}
	file, err := v.Client.KeyFetch(v.WithTrace(ctx), api.KeyFileRequest{Ceremony: c.ID})
	if err != nil {
		return nil, hints.WrapIfCode(api.CodeWrongState, hints.For(cause.ExportNotReady, c.ID), err)
	}
	// The approvals are signatures of c.Open, the encoded ceremony request.
	approvals, err := trust.ApprovalsFromWire(c.Approvals)
	if err == nil {
		err = fsm.VerifyApprovals(operators, c.Open, approvals)
	}
	if err != nil {
		return nil, hints.Wrap("try another node with --addr, and investigate the node that responded",
			fmt.Errorf("the node returned a key without valid operator approvals, so no file was written: %w", err))
	}
	key, err := keyfile.Read(file.File)
	if err != nil {
		return nil, err
	}
	if dkek.Hash(sha256.Sum256(key.Blob)) != req.Export.Blob || key.Type != req.Export.Type {
		return nil, hints.Wrap("try another node with --addr, and investigate the node that responded",
			errors.New("the node returned a key that differs from the approved one, so no file was written"))
	}
	if key.Public != nil { // a symmetric key has no certificates
		v.warnOfOmittedCertificates(ctx, fmt.Sprintf("%s@%d", req.Export.Name, req.Export.N), key.Certificate != nil)
	}
	return file.File, nil
}

// warnOfOmittedCertificates warns if a version has certificates that are missing from its export file. The file
// holds only the key's own certificate, and only if that is small enough for sc-hsm-tool.
func (v *Verbs) warnOfOmittedCertificates(ctx context.Context, ref string, fileHasCertificate bool) {
	advice := hints.For(cause.ChainNotExported, ref)
	switch stored, err := v.Client.KeyCertificateShow(v.WithTrace(ctx), api.KeyQuery{Key: ref}); {
	case err != nil && !errors.Is(err, &api.Error{Code: api.CodeNotFound}):
		v.Warnf("cannot check whether the exported file of %s omits certificates: %v; if the key has any, %s",
			ref, err, advice)
	case len(stored.Chain) > 0 && !fileHasCertificate:
		v.Warnf("the exported file of %s omits the key's certificate of %d bytes: %s",
			ref, len(stored.Chain[0]), advice)
	case len(stored.Chain) > 1:
		v.Warnf("the exported file of %s omits the issuers' certificates: %s", ref, advice)
	}
}

// OpenKeyImport opens and approves the ceremony that imports private keys. It prompts with [session.TopicDKEKHost] if
// the import exposes the DKEK to a host that the caller did not choose.
func (v *Verbs) OpenKeyImport(ctx context.Context, params api.PrivateImportRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		if params.Node != "" {
			host, err := v.FindMember(params.Node)
			if err != nil {
				return intent{}, err
			}
			params.Node = host.ID
		}
		confirm := func(ctx context.Context, request *fsm.CeremonyRequest) error {
			recipients, _ := trust.VerifiedRecipients(request) // verify.KeyImport has already checked the error
			v.Infof("%s", review.DescribeImportExposure(v.Session, request, recipients[0]))
			// The recipient is the node that wraps the imported keys. request.Source identifies the DKEK shares
			// that it will receive, and is zero if it can wrap the keys without any.
			if getsDKEK := request.Source != (fsm.SharingRef{}); getsDKEK && params.Node == "" {
				return v.AskToConfirm(ctx, session.TopicDKEKHost,
					"the importing node's host will see the DKEK (pass --node to choose another node)")
			}
			return nil
		}
		check := func(request *fsm.CeremonyRequest) error { return verify.KeyImport(request, params) }
		send := bindRequest(v.Client.KeyImportOpen, params)
		return intent{
			kind: fsm.CeremonyKeyImport, terms: params.CeremonyTerms, send: send, check: check, confirm: confirm,
		}, nil
	})
}
