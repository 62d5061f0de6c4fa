package certcmd

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
)

// printOmissions prints which parts of the request r will not be copied into the certificate. It ignores errors,
// which template reports later.
func (f *issueFlags) printOmissions(a *cli.App, r *x509.CertificateRequest) {
	_, present := certnames.RequestedExtensions(r)
	if slices.ContainsFunc(present, func(e pkix.Extension) bool { return !e.Id.Equal(certnames.OIDSubjectAltName) }) {
		a.Infof("note: the request asks for extensions; only its names are taken, and --ca and --for decide the rest")
	}
	if h, err := f.chooseNames(r); err == nil {
		h.printWarnings(a)
	}
}

// chooseNames combines the flags and the request r into the subject and the alternative names of the certificate. The
// result includes a warning for each requested name that is omitted.
func (f *issueFlags) chooseNames(r *x509.CertificateRequest) (*identity, error) {
	h, err := f.parse()
	if err != nil {
		return nil, err
	}
	if h.subject == nil {
		h.subject = r.RawSubject
	} else if len(r.RawSubject) > len(emptySubject) && !certnames.EqualDN(h.subject, r.RawSubject) {
		h.warnings = append(h.warnings, fmt.Sprintf("--subject replaces the request's subject %+.200q", r.Subject))
	}

	extensions, present := certnames.RequestedExtensions(r)
	requested, err := certnames.ParseSANs(extensions)
	if err != nil {
		return nil, cli.WithHint("make the request again", err)
	}
	seen := map[certnames.Name]bool{}
	for _, n := range h.alternatives {
		seen[n] = true
	}
	warnOmitted := func(n certnames.Name, why string) {
		if !seen[n] {
			h.warnings = append(h.warnings, fmt.Sprintf("the request's %s is left out: %s", n, why))
		}
	}
	for _, n := range requested {
		usual := n.Kind == certnames.DNS || n.Kind == certnames.IP ||
			n.Kind == certnames.Email || n.Kind == certnames.URI
		switch {
		case usual && f.hasAlternatives():
			warnOmitted(n, "any of --dns, --ip, --email and --uri replaces the names of all four kinds")
		case !usual && !f.allNames:
			warnOmitted(n, "this kind of name needs --all-names")
		default:
			h.alternatives = append(h.alternatives, n)
		}
		seen[n] = true
	}

	// A request can contain more than one list of extensions. Names in the additional lists are only reported.
	further, err := certnames.ParseSANs(present)
	if err != nil {
		h.warnings = append(h.warnings, "the request's second list of names is damaged, and is left out")
	}
	for _, n := range further {
		warnOmitted(n, "it is in a second list of extensions")
	}

	hasHost := certnames.HasKind(h.alternatives, certnames.DNS) || certnames.HasKind(h.alternatives, certnames.IP)
	if slices.Contains(f.purposes, "server") && !f.ca && !hasHost {
		h.warnings = append(h.warnings, "the certificate has no DNS name or IP address, "+
			"and many TLS clients ignore the CN: give --dns or --ip")
	}
	return h, nil
}
