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
// which [issueFlags.template] reports later.
func (f *issueFlags) printOmissions(a *cli.App, r *x509.CertificateRequest) {
	_, all := certnames.RequestedExtensions(r)
	if slices.ContainsFunc(all, func(e pkix.Extension) bool { return !e.Id.Equal(certnames.OIDSubjectAltName) }) {
		a.Infof("note: ignoring the request's extensions, except for its alternative names; " +
			"use --ca and --for to set what the certificate may do")
	}
	if names, err := f.chooseNames(r); err == nil {
		printWarnings(a, names.warnings)
	}
}

// chooseNames combines the flags and the request r into the subject and the alternative names of the certificate. The
// result includes a warning for each requested name that is omitted.
func (f *issueFlags) chooseNames(r *x509.CertificateRequest) (*identity, error) {
	names, err := f.parse()
	if err != nil {
		return nil, err
	}
	if names.subject == nil {
		names.subject = r.RawSubject
	} else if len(r.RawSubject) > len(emptySubject) && !certnames.EqualDN(names.subject, r.RawSubject) {
		names.warnings = append(names.warnings,
			fmt.Sprintf("--subject replaces the request's subject %+.200q", r.Subject))
	}

	// A request can contain several lists of extensions, such as the standard one and Microsoft's. Only one applies.
	effectiveExtensions, allExtensions := certnames.RequestedExtensions(r)
	requested, err := certnames.ParseSANs(effectiveExtensions)
	if err != nil {
		return nil, cli.WithHint("generate a new certificate request", err)
	}
	seen := map[certnames.Name]bool{} // the names that are already included or reported
	for _, n := range names.alternatives {
		seen[n] = true
	}
	warnOmitted := func(n certnames.Name, why string) {
		if !seen[n] {
			names.warnings = append(names.warnings, fmt.Sprintf("the request's %s is omitted: %s", n, why))
		}
	}
	for _, n := range requested {
		kindHasFlag := n.Kind == certnames.DNS || n.Kind == certnames.IP ||
			n.Kind == certnames.Email || n.Kind == certnames.URI
		switch {
		case kindHasFlag && f.hasAlternatives():
			warnOmitted(n, "passing any of --dns, --ip, --email and --uri replaces the names of all four kinds. "+
				"To keep this name, pass it with its flag too")
		case !kindHasFlag && !f.allNames:
			warnOmitted(n, "pass --all-names to include this kind of name")
		default:
			names.alternatives = append(names.alternatives, n)
		}
		seen[n] = true
	}

	// Report the names that occur only in the ignored lists.
	allRequested, err := certnames.ParseSANs(allExtensions)
	if err != nil {
		names.warnings = append(names.warnings, "ignoring the request's second list of names, which is malformed: "+
			"check that the certificate has every name that it needs")
	}
	for _, n := range allRequested {
		warnOmitted(n, "it is in a second list of extensions, which is ignored. The certificate will not be valid "+
			"for this name. If you need it, ask for a new request with all names in one list")
	}

	// Without --for, a certificate is valid for servers too.
	looksLikeServer := len(f.purposes) == 0 && len(names.alternatives) == 0 && names.hasDomainInCN()
	names.addFromSubject(!f.ca && (slices.Contains(f.purposes, "server") || looksLikeServer))
	return names, nil
}
