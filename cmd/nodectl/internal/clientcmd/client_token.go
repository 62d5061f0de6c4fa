package clientcmd

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// pendingSuffix is appended to the name of a token file to name an empty marker file, which exists until
// the token is known to be registered. Only a token with this marker is submitted again: any other may
// have been revoked because it was stolen.
const pendingSuffix = ".pending"

var tokenPattern = regexp.MustCompile(`^` + regexp.QuoteMeta(api.ClientTokenPrefix) + `[0-9a-f]{64}$`)

func generateToken() string {
	var random [32]byte
	rand.Read(random[:])
	return fmt.Sprintf("%s%x", api.ClientTokenPrefix, random)
}

// tokenFingerprint returns the hash under which the cluster with the given ID registers token. The token itself is not
// sent to the cluster during registration.
func tokenFingerprint(cluster, token string) (string, error) {
	id, err := trust.ParseClusterID(cluster)
	return fsm.TokenFingerprint(id, token).String(), err
}

// newToken implements "client new --token". It writes a new token to out without registering it.
func newToken(ctx context.Context, a *cli.App, out string) error {
	file, err := a.ReadClusterFile(ctx)
	if err != nil {
		return cli.WithHint("a token is tied to one cluster: "+
			"specify the cluster file with NODECTL_CLUSTER or --cluster", err)
	}
	token := generateToken()
	fingerprint, err := tokenFingerprint(file.Cluster.ID, token)
	if err != nil {
		return err
	}
	if err := cli.WritePrivate(out, []byte(token)); err != nil {
		return err
	}
	a.Infof("wrote %s (keep it secret); in the file for nodectl apply, declare the client with "+
		`"auth: token", an expiry in "ends", and this fingerprint`, out)
	return a.PrintID(map[string]string{"fingerprint": fingerprint, "out": out}, fingerprint)
}

// addToken implements "client add --token". If out is "-", it registers and prints a new token. Otherwise
// the token is stored in the file out first, so that the command can be repeated with the same token.
func addToken(ctx context.Context, s *cli.Session, request api.ClientAddRequest, out string) error {
	cluster, err := s.ClusterShow(ctx)
	if err != nil {
		return err
	}
	generated := generateToken()
	token := generated
	if out == "-" {
		err = checkNoRerunNeeded(ctx, s)
	} else {
		token, err = loadOrStoreToken(ctx, out, generated)
	}
	if err != nil {
		return err
	}
	if request.Fingerprint, err = tokenFingerprint(cluster.ID, token); err != nil {
		return err
	}

	// A fingerprint depends on the cluster ID. An existing token may have been registered before a rebuild,
	// in which case its client still has the fingerprint from the previous cluster.
	isNew := token == generated
	if !isNew {
		status, err := s.ClusterStatus(ctx)
		if err != nil {
			return err
		}
		for _, id := range status.RebuiltFrom {
			previous, err := tokenFingerprint(id, token)
			if err != nil {
				continue
			}
			if found, _ := findClient(ctx, s, previous); found.Name != "" { // the name is empty if no client was found
				request.Fingerprint = previous
			}
		}
	}
	if out != "-" {
		return addStoredToken(ctx, s, request, out, isNew)
	}

	added, err := addClient(ctx, s, request)
	if err != nil {
		return err
	}
	s.App.Infof("the token is shown only once, so save it now: the cluster stores only its hash")
	err = s.App.PrintResult(struct {
		api.Client
		Token string `json:"token"`
	}{added, token}, func(w io.Writer) { fmt.Fprintln(w, token) })
	if err != nil {
		return cli.WithHint("the token is lost: run nodectl client remove "+added.Name+", and add it again", err)
	}
	return nil
}

// checkNoRerunNeeded returns an error if the command has --request-id, which marks a retry, or may have to
// be repeated after approval under dual control. Both need the same token again, which requires --out.
func checkNoRerunNeeded(ctx context.Context, s *cli.Session) error {
	if s.App.RequestID != "" {
		return cli.WithHint("if nodectl client list shows the client, remove it; then add it without --request-id",
			usage.Errorf("--token with --request-id requires --out FILE, because a retry must use the same token"))
	}
	policy, err := s.PolicyShow(ctx)
	if err == nil && describe.HasDualControl(policy) {
		return usage.Errorf("under dual control, --token requires --out FILE, " +
			"to store the token until the operators have approved it")
	}
	return err
}

// loadOrStoreToken returns the token in the file at path. If the file is missing or empty, it creates the
// pending marker, and then stores and returns the generated token.
func loadOrStoreToken(ctx context.Context, path, generated string) (string, error) {
	if cli.IsMissingOrEmpty(path) {
		cli.RemoveIfEmpty(path)
		if err := cli.WriteOutput(path+pendingSuffix, nil, 0o600); err != nil {
			return "", err
		}
		return generated, cli.WritePrivate(path, []byte(generated))
	}

	const hint = "pass the name of a new file to --out"
	// Refuse a special file, or one that is accessible to all users.
	if info, err := os.Stat(path); err == nil && (!info.Mode().IsRegular() || info.Mode().Perm()&0o007 != 0) {
		return "", cli.WithHint(hint,
			fmt.Errorf("cannot keep the token in %s, which already exists with mode %s: "+
				"a token requires a private, regular file", path, info.Mode()))
	}
	content, err := usage.ReadFile(ctx, path, cli.MaxKeyFile, hint)
	token := strings.TrimSpace(string(content))
	if err == nil && !tokenPattern.MatchString(token) {
		return "", cli.WithHint(hint, fmt.Errorf("%s already exists, and does not contain a token", path))
	}
	return token, err
}

// addStoredToken registers the token stored at path, unless a matching client already exists, and removes
// the pending marker.
//
// isNew means that this command generated the token. Only then does a refusal delete the file, because
// otherwise a previous command may have submitted the token or collected approvals for it.
func addStoredToken(
	ctx context.Context, s *cli.Session, request api.ClientAddRequest, path string, isNew bool,
) (err error) {
	readCtx, checkFresh := retry.TrackStaleReads(ctx)
	added, _ := findClient(readCtx, s, request.Fingerprint) // after an error, the node detects a duplicate
	if matchesRequest(added, request) {
		if err := checkFresh(); err != nil { // a stale read could show a client that has been removed
			return err
		}
		s.App.Infof("%s already has this token and these permissions; expires: %s", added.Name, formatExpiry(added))
	} else {
		if _, err := os.Stat(path + pendingSuffix); err != nil { // without the marker, the token may have been revoked
			return cli.WithHint(
				"to generate a new token, pass the name of a new file to --out; "+
					"to change an existing client, use nodectl client set",
				fmt.Errorf("%s contains an old token, which cannot be added because it may have been revoked", path))
		}
		if added, err = addClient(ctx, s, request); err != nil {
			if isNew && isRefusal(err) {
				tokenErr := os.Remove(path)
				markerErr := os.Remove(path + pendingSuffix)
				return errors.Join(err, tokenErr, markerErr)
			}
			s.App.Infof("kept %s and %s: running the command again will reuse this token", path, path+pendingSuffix)
			return err
		}
	}

	if err := os.Remove(path + pendingSuffix); err != nil && !os.IsNotExist(err) {
		return err
	}
	s.App.Infof("the token is in %s; the output shows only its fingerprint, which is not secret", path)
	return s.App.PrintID(added, added.Fingerprint)
}

// isRefusal reports whether err proves that the request added no client and is not waiting for approval.
func isRefusal(err error) bool {
	final := []api.Code{api.CodeExists, api.CodeBadRequest, api.CodeForbidden, api.CodeNotAllowed}
	apiErr, ok := errors.AsType[*api.Error](err)
	return ok && slices.Contains(final, apiErr.Code) && !errors.As(err, new(*client.OutcomeUnknownError))
}

// matchesRequest reports whether c is unexpired and has the name, prefixes and verbs that q requests. The
// requested expiry is relative, so only the presence of an expiry is compared.
func matchesRequest(c api.Client, q api.ClientAddRequest) bool {
	sameExpiry := (c.EndsAt == nil) == (q.ValidForSeconds == 0)
	samePrefixes := len(without(c.Prefixes, q.Prefixes)) == 0 && len(without(q.Prefixes, c.Prefixes)) == 0
	sameVerbs := len(without(c.Verbs, q.Verbs)) == 0 && len(without(q.Verbs, c.Verbs)) == 0
	return c.Name == q.Name && !c.Ended && sameExpiry && samePrefixes && sameVerbs
}
