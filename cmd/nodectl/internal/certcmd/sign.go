package certcmd

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/certs"
	"github.com/keycustodian/keycustodian/node/api"
)

// signing has the flags of nodectl key certificate sign.
type signing struct {
	self, crl            bool
	request, issuer, out string
	validFor             time.Duration
	issuing
	revoking
}

func sign(a *cli.App) *cobra.Command {
	var f signing
	c := &cobra.Command{
		Use: "sign NAME (--self | --csr FILE | --crl) --valid-for DURATION", Short: "make a self-signed certificate, sign a request, or sign a CRL",
		Long: `Signs with the newest version, or with NAME@2, and writes PEM. It keeps no list of
what it has issued: keep the files.

--self makes the key's own certificate, and stores it unless the key has one.
--csr signs a request. It takes the subject and the alternative names from it,
unless flags give them, and nothing else: --ca and --for say what the certificate
may do. --crl signs a list of what --revoke names, and of what is in the former
list, --from. The last two need the key's stored certificate, or --issuer.

If the key needs approvals, the approvers see the certificate in words. The
command then keeps the serial number and the time in FILE.pending beside --out, so
that the same command goes on with the same bytes. If it has no such file, it waits.`,
		Example: `  nodectl key certificate sign ca/root --self --ca --subject "CN=Example Root" --valid-for 3650d --out root.crt
  nodectl key certificate sign ca/root --csr issuing.csr --ca --path-length 0 --valid-for 1825d --out issuing.crt
  nodectl key certificate sign ca/root --crl --from root.crl --revoke issuing.crt --valid-for 180d --out root.crl`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if err := cli.CheckKey(args[0]); err != nil {
				return err
			}
			if err := f.validate(c); err != nil {
				return err
			}
			if noWait, _ := c.Flags().GetBool("no-wait"); noWait && c.Flags().Changed("no-wait") && !takesDraft(f.out) {
				return cli.Usage("--no-wait needs --out FILE: the draft for the next run is kept beside that file")
			}
			a.Approval.Wait = a.Approval.Wait || !takesDraft(f.out)
			return a.InSession(c, func(ctx context.Context, s *cli.Session) error { return f.run(ctx, s, args[0]) })
		},
	}
	flags := c.Flags()
	flags.BoolVar(&f.self, "self", false, "make the key's own certificate")
	flags.StringVar(&f.request, "csr", "", "sign the request in `FILE`; - is stdin")
	flags.BoolVar(&f.crl, "crl", false, "sign a list of revoked certificates")
	cli.SecondsVar(flags, &f.validFor, "valid-for", 0, "`DURATION` of the certificate, or until the next CRL, such as 365d")
	flags.StringVar(&f.issuer, "issuer", "", "`FILE` with the key's certificate, in place of the stored one")
	flags.StringVar(&f.out, "out", "-", "`FILE` for the result; - is stdout")
	cli.Replaces(c, "out")
	f.issuing.add(c)
	f.revoking.add(c)
	return c
}

func (f *signing) validate(c *cobra.Command) error {
	if modes := []bool{f.self, f.request != "", f.crl}; len(slices.DeleteFunc(modes, func(given bool) bool { return !given })) != 1 {
		return cli.Usage("want one of --self, --csr FILE and --crl")
	}
	if f.validFor < time.Minute {
		return cli.Usage("want --valid-for, a minute or more, such as 365d")
	}
	if f.out != "-" && (f.out == f.request || f.out == f.issuer || slices.Contains(f.revoked, f.out)) {
		return cli.Usage("--out would overwrite %s", f.out)
	}
	foreign := map[string]bool{"issuer": f.self, "revoke": !f.crl, "from": !f.crl}
	for _, name := range issuingFlags {
		foreign[name] = f.crl
	}
	for name, wrong := range foreign {
		if wrong && c.Flags().Changed(name) {
			return cli.Usage("--%s does not go with this kind of signature: see --help", name)
		}
	}
	return f.issuing.validate(c, f.self)
}

func (f *signing) run(ctx context.Context, s *cli.Session, ref string) error {
	a := s.App
	key, err := findSigner(ctx, s, ref)
	if err != nil {
		return err
	}
	build, err := f.maker(ctx, s, key)
	if err != nil {
		return err
	}
	d, signed, err := draftFor(ctx, f.out, key, build)
	if err != nil {
		return err
	}
	if err := a.Print(a.Err, func(w io.Writer) { describe(w, "signing", signed) }); err != nil {
		return err
	}
	if key.key.Rule != nil && takesDraft(f.out) {
		if err := d.keep(f.out); err != nil {
			return err
		}
	}
	der, err := build(d, key)
	if err != nil {
		return err
	}
	field, kind := "certificate", "CERTIFICATE"
	if f.crl {
		field, kind = "crl", "X509 CRL"
	}
	if err := key.give(a, f.out, field, kind, der); err != nil {
		return err
	}
	removeDraft(f.out)
	if f.self {
		return storeOwn(ctx, s, key, der)
	}
	return nil
}

// maker reads the files, and returns how the result is made of them.
func (f *signing) maker(ctx context.Context, s *cli.Session, key *signer) (maker, error) {
	if f.self {
		return f.issuing.maker(nil, &x509.CertificateRequest{PublicKey: key.public}, f.validFor)
	}
	issuer, err := f.issuerOf(ctx, s, key)
	if err != nil {
		return nil, err
	}
	if f.crl {
		if err := f.keepsEntries(ctx, s.App, issuer, f.out); err != nil {
			return nil, err
		}
		return f.revoking.maker(ctx, s.App, issuer, f.validFor)
	}
	request, err := readFile(ctx, s.App, f.request, "give a certificate request in PEM or DER", certs.ReadRequest)
	if err != nil {
		return nil, err
	}
	for _, e := range request.Extensions {
		if !e.Id.Equal(alternativeNames) {
			s.App.Say("note: the request asks for extensions; only its names are taken, and --ca and --for decide the rest")
			break
		}
	}
	return f.issuing.maker(issuer, request, f.validFor)
}

// issuerOf returns the key's own certificate, if that is a CA's.
func (f *signing) issuerOf(ctx context.Context, s *cli.Session, key *signer) (*x509.Certificate, error) {
	var chain certs.Chain
	var all []*x509.Certificate
	var err error
	switch {
	case f.issuer != "":
		if all, err = readCertificates(ctx, s.App, f.issuer); err == nil {
			_, chain, err = chainFor(ctx, s, key.ref(), all)
		}
	case key.version.Certificate == nil:
		err = cli.Hint("make one with --self --ca, store one with nodectl key certificate set, or give --issuer FILE",
			errors.New(key.ref()+" has no certificate"))
	default:
		_, chain, err = storedChain(ctx, s, key.ref())
	}
	if err != nil {
		return nil, err
	}
	usage, what := x509.KeyUsageCertSign, "certificates"
	if f.crl {
		usage, what = x509.KeyUsageCRLSign, "CRLs"
	}
	if c := chain[0]; c.Version >= 3 && !c.IsCA || c.KeyUsage != 0 && c.KeyUsage&usage == 0 {
		return nil, cli.Hint("a CA's certificate is made with --ca", fmt.Errorf("the certificate of %s does not let it sign %s", key.ref(), what))
	}
	return chain[0], nil
}

// storeOwn stores a self-signed certificate with a key that has none.
func storeOwn(ctx context.Context, s *cli.Session, key *signer, der []byte) error {
	if key.version.Certificate != nil {
		s.App.Say("note: %s keeps the certificate that it has; nodectl key certificate set replaces it", key.ref())
		return nil
	}
	if err := s.Call(ctx, api.KeyCertificateSet, api.KeyCertificateRequest{Key: key.ref(), Chain: [][]byte{der}}, new(api.Key)); err != nil {
		return cli.Hint("the certificate is written; store it with nodectl key certificate set", err)
	}
	s.App.Say("stored with %s", key.ref())
	return nil
}
