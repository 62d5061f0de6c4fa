package node

import (
	"context"
	"crypto/tls"
	"time"

	"github.com/keycustodian/keycustodian/internal/pki/certfile"
)

// certificatePollInterval is how often the node checks the files of the ordinary certificate for changes.
const certificatePollInterval = 2 * time.Second

// loadCertificate reads the ordinary certificate, if it is in files. If it cannot be
// used, the node runs without it, because access to keys is more important.
func (n *Node) loadCertificate() {
	if n.config.APICertificateFile != "" {
		n.certificate = certfile.Open(n.config.APICertificateFile, n.config.APICertificateKeyFile)
	}
}

// apiCertificate returns the current ordinary certificate, or nil.
func (n *Node) apiCertificate() *tls.Certificate {
	if n.certificate != nil {
		return n.certificate.Current()
	}
	return n.config.APICertificate
}

// startCertificateReload lets the API use a certificate as soon as its owner has renewed the files.
func (n *Node) startCertificateReload() {
	if n.certificate == nil {
		return
	}
	lastWarning := ""
	n.local.StartChangeLoop(nil, certificatePollInterval, func(context.Context) {
		if n.certificate.ReloadIfChanged() {
			c := n.certificate.Current()
			n.local.Logger().Info("the API shows another certificate", "file", n.config.APICertificateFile, "until", c.Leaf.NotAfter)
		}
		if n.local.SealedErr() == nil { // a sealed node has only the Transit port, which asks at each handshake
			n.local.Server().SetAPICertificate(n.certificate.Current())
		}
		if warning := n.certificate.Warning(n.local.Now()); warning != lastWarning {
			lastWarning = warning
			if warning != "" {
				n.local.Logger().Warn("the API's certificate", "trouble", warning)
			}
		}
	})
}
