package certcmd

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/api"
)

// signFlags holds the flags of nodectl key certificate sign.
type signFlags struct {
	// Exactly one of these five flags selects the mode. The strings are file names.
	self, crl         bool
	csr, renew, cross string

	issuer, out    string
	der            bool
	keepSerial     bool
	autoKeepSerial bool // --keep-serial is absent, so its default depends on the certificate
	validFor       time.Duration
	issueFlags
	crlFlags
}

func signCommand(a *cli.App) *cobra.Command {
	var f signFlags
	c := &cobra.Command{
		Use:   "sign NAME (--self | --csr FILE | --renew FILE | --cross FILE | --crl) --valid-for DURATION",
		Short: "issue, renew or cross-sign a certificate, or sign a CRL",
		Long: `Signs a certificate or a certificate revocation list (CRL) with the key's newest
version, and writes it as PEM. To select a version, write NAME@2. The cluster
first records the result: see nodectl key certificate list.

--csr issues a certificate for a request. It copies only the subject and the
alternative names, unless flags override them. Names such as a UPN require
--all-names. Use --ca and --for to set what the certificate may do. A server without
a host name gets its CN as one. Invalid names are refused, and so are weak keys that
are not in the cluster.

--self creates a self-signed certificate, and stores it unless the key has one.

--crl signs a CRL with all of the key's recorded revocations, and those of --revoke.
An imported or older key once requires its last CRL (--from), or --no-revocations.
Both --csr and --crl require the key's stored certificate, or --issuer.

--renew renews a certificate that the key issued, or renews and stores its own root.
--cross signs another CA's certificate, which --path-length and --permit-dns can
restrict. Both keep the subject, key and extensions, and report what differs. The
result expires no later than the issuer's certificate.

If the key needs approvals, the approvers see the decoded certificate. With --out
FILE, the serial number and time are saved in FILE.pending, so that you can repeat the
command after an interruption or after --no-wait.`,
		Example: `  nodectl key certificate sign ca/root --self --ca --subject "CN=Example Root" --valid-for 3650d --out root.crt
  nodectl key certificate sign ca/root --csr issuing.csr --ca --path-length 0 --valid-for 1825d --out issuing.crt
  nodectl key certificate sign ca/root --renew root.crt --valid-for 3650d --out renewed.crt
  nodectl key certificate sign ca/root --crl --revoke nas.example.org --valid-for 180d --out root.crl`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if err := cli.CheckKeyRef(args[0]); err != nil {
				return err
			}
			if err := f.validate(c); err != nil {
				return err
			}
			// A later run can resume only from the draft, FILE.pending. Without an output file there is no draft, so
			// this run must wait for the approvals.
			if !a.Approval.Wait && !isFileOutput(f.out) {
				return usage.Errorf(
					"--no-wait requires --out FILE, because the command resumes from FILE.pending")
			}
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error { return f.run(ctx, s, args[0]) })
		},
	}
	flags := c.Flags()
	flags.BoolVar(&f.self, "self", false, "create a self-signed certificate for the key")
	flags.StringVar(&f.csr, "csr", "", "issue a certificate for the request in `FILE`; - is stdin")
	flags.StringVar(&f.renew, "renew", "", "renew the certificate in `FILE`")
	flags.StringVar(&f.cross, "cross", "", "cross-sign another CA's certificate in `FILE`")
	flags.BoolVar(&f.keepSerial, "keep-serial", false,
		"with --renew: keep the serial number; the default for a CA from easy-rsa or without a key ID")
	flags.BoolVar(&f.crl, "crl", false, "sign a certificate revocation list (CRL)")
	cli.SecondsVar(flags, &f.validFor, "valid-for", 0,
		"`DURATION` for which the certificate or CRL is valid, such as 365d")
	flags.StringVar(&f.issuer, "issuer", "", "`FILE` with the key's certificate, in place of the stored one")
	flags.StringVar(&f.out, "out", "-", "`FILE` for the result; - is stdout")
	flags.BoolVar(&f.der, "der", false, "write DER instead of PEM")
	cli.MarkOutputFlags(c, "out")
	cli.RejectEmpty(c, "cross") // --csr FILE --cross "" would accept --permit-dns, and then ignore it
	f.issueFlags.register(c)
	f.crlFlags.register(c)
	return c
}

// validate checks that the flags select exactly one mode and apply to that mode. It also sets f.autoKeepSerial.
func (f *signFlags) validate(c *cobra.Command) error {
	f.autoKeepSerial = !c.Flags().Changed("keep-serial")
	modes := []bool{f.self, f.csr != "", f.renew != "", f.cross != "", f.crl}
	if len(slices.DeleteFunc(modes, func(given bool) bool { return !given })) != 1 {
		return usage.Errorf("exactly one of --self, --csr FILE, --renew FILE, --cross FILE and --crl is required")
	}
	if f.validFor < time.Minute {
		return usage.Errorf("--valid-for is required and must be at least 1 minute, for example 365d")
	}
	if f.out != "-" && slices.Contains(append([]string{f.csr, f.issuer, f.cross}, f.revokeArgs...), f.out) {
		return usage.Errorf("--out would overwrite the input file %s: specify another file", f.out)
	}

	// disallowed maps a flag's name to true if that flag cannot be used with the selected mode and the other flags.
	disallowed := map[string]bool{
		"issuer": f.self, "revoke": !f.crl, "from": !f.crl, "merge": !f.crl, "revoke-reason": f.revokeArgs == nil,
		"no-revocations": !f.crl || len(f.files()) > 0,
	}
	// The flags for a certificate's content do not apply to a CRL. --renew and --cross copy the content from the
	// original certificate, but both accept --crl-url, and --cross can narrow the constraints.
	for _, name := range issueFlagNames {
		narrows := name == "path-length" || name == "permit-dns" || name == "permit-ip"
		copiedFromOriginal := f.renew != "" || (f.cross != "" && !narrows)
		disallowed[name] = f.crl || (name != "crl-url" && copiedFromOriginal)
	}
	disallowed["keep-serial"] = f.renew == ""
	for _, name := range slices.Sorted(maps.Keys(disallowed)) {
		if disallowed[name] && c.Flags().Changed(name) {
			return usage.Errorf("--%s cannot be used with this combination of flags: omit --%[1]s", name)
		}
	}
	return f.issueFlags.validate(c, f.self)
}

// run signs with the key version ref, in the mode that the flags select.
func (f *signFlags) run(ctx context.Context, s *cli.Session, ref string) error {
	a := s.App
	key, err := findSigner(ctx, s, ref)
	if err != nil {
		return err
	}
	key.asDER = f.der
	if f.renew != "" || f.cross != "" {
		return f.renewOrCrossSign(ctx, s, key)
	}

	var chain certs.Chain
	if !f.self {
		if chain, err = f.issuerChain(ctx, s, key); err != nil {
			return err
		}
	}
	if f.crl {
		return f.signCRL(ctx, a, key, chain, f.out, f.validFor)
	}

	build, err := f.builder(ctx, s, key, chain)
	if err != nil {
		return err
	}
	c, err := f.certify(ctx, s, key, chain, build)
	if err != nil || !f.self {
		return err
	}
	return storeSelfSigned(ctx, s, key, c.Raw, keepExisting)
}

// certify signs the certificate that build creates, and writes it to --out.
func (f *signFlags) certify(
	ctx context.Context, s *cli.Session, key *signer, chain certs.Chain, build buildFunc,
) (*x509.Certificate, error) {
	a := s.App
	isClusterKey := func(public []byte) bool {
		for range findVersions(ctx, s, key, public) {
			return true
		}
		return false
	}
	return key.certify(ctx, a, f.out, chain, exemptions{f.predecessor, isClusterKey}, build, func(der []byte) error {
		return key.writeResult(a, f.out, "certificate", "CERTIFICATE", der)
	})
}

// builder returns the function that builds the certificate for --self or --csr. For --csr, it reads the request.
//
// With --ca, the cluster may already store a CA certificate with the same public key and subject. The certificates
// that this CA has issued refer to it by its subject and key ID. builder then sets f.predecessor to the stored
// certificate, so that the new one retains both.
func (f *signFlags) builder(
	ctx context.Context, s *cli.Session, key *signer, chain certs.Chain,
) (_ buildFunc, err error) {
	var issuer *x509.Certificate
	request := &x509.CertificateRequest{PublicKey: key.public, RawSubjectPublicKeyInfo: key.version.Public}
	if !f.self {
		issuer = chain[0]
		request, err = readFile(ctx, s.App, f.csr, "specify a certificate request in PEM or DER", certs.DecodeRequest)
		if err != nil {
			return nil, err
		}
	}
	f.printOmissions(s.App, request)
	// An error from chooseNames is reported by f.issueFlags.builder below.
	if names, err := f.chooseNames(request); err == nil && f.ca {
		ref, stored := findStored(ctx, s, key, request.RawSubjectPublicKeyInfo)
		switch {
		case stored != nil && isCA(stored) && certnames.EqualDN(stored.RawSubject, names.subject):
			f.predecessor = stored
			s.App.Infof("note: %s already has a certificate with this subject, and only its subject and key ID are "+
				"kept; use --renew to also keep its extensions and, if needed, its serial number", ref)
		case stored != nil || !f.self:
			s.App.Infof("note: this creates a new CA; " +
				"for a CA that has already issued certificates, use --renew or --cross instead")
		}
	}
	return f.issueFlags.builder(issuer, request, f.validFor)
}

// issuerChain returns the signing key's chain, from --issuer or else from the cluster. It fails unless the key's
// certificate allows it to sign certificates or, with --crl, CRLs.
func (f *signFlags) issuerChain(ctx context.Context, s *cli.Session, key *signer) (certs.Chain, error) {
	var chain certs.Chain
	var all []*x509.Certificate
	var err error
	switch {
	case f.issuer != "":
		if all, err = ReadCertificates(ctx, s.App, f.issuer); err == nil {
			_, chain, err = chainFor(ctx, s, key.ref(), all)
		}
	case key.version.Certificate == nil:
		hint := "store a certificate with nodectl key certificate set, or pass --issuer FILE. " +
			"To create a new root, use --self --ca"
		if others := key.otherCertifiedVersions(); len(others) > 0 {
			hint = fmt.Sprintf("sign with %s@%d, which has one. If a rollover is unfinished, resume it. Otherwise, %s",
				key.key.Name, others[0].Number, hint)
		}
		err = cli.WithHint(hint, errors.New(key.ref()+" has no certificate"))
	default:
		_, chain, err = fetchChain(ctx, s, key.ref())
	}
	if err != nil {
		return nil, err
	}

	usage, what := x509.KeyUsageCertSign, "certificates"
	if f.crl {
		usage, what = x509.KeyUsageCRLSign, "CRLs"
	}
	if !certs.IsCAWithUsage(chain[0], usage) {
		return nil, cli.WithHint("use a CA certificate, which is one that was issued with --ca",
			fmt.Errorf("the certificate of %s does not allow it to sign %s", key.ref(), what))
	}
	return chain, nil
}

// keepExisting is a value for the replace parameter of storeSelfSigned.
const keepExisting = false

// storeSelfSigned stores a self-signed certificate with the key version. If the version already has a certificate,
// that certificate is replaced only if replace is true.
func storeSelfSigned(ctx context.Context, s *cli.Session, key *signer, der []byte, replace bool) error {
	if key.version.Certificate != nil && !replace {
		s.App.Infof("note: %s keeps its existing certificate; to replace it, run nodectl key certificate set",
			key.ref())
		return nil
	}
	if err := s.Call(ctx, api.KeyCertificateSet,
		api.KeyCertificateRequest{Key: key.ref(), Chain: [][]byte{der}}, new(api.Key)); err != nil {
		return cli.WithHint("the certificate was written; store it with nodectl key certificate set", err)
	}
	s.App.Infof("certificate stored with %s", key.ref())
	return nil
}
