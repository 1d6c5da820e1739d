package gossip

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"
)

// credentialSet has the credentials with which a connection is opened.
type credentialSet struct {
	tls   *tls.Config
	token string
	files [3]string // the contents of the CA, certificate and token files
}

// credentialSource reloads the files that Connect has found in the environment.
type credentialSource struct {
	caFile, certFile, keyFile, tokenFile string

	mu       sync.Mutex
	current  *credentialSet
	loadedAt time.Time
}

// loadTLS returns the TLS settings for the source's files.
func (s *credentialSource) loadTLS() (*tls.Config, error) {
	config := &tls.Config{ServerName: readVariable("TLS_NAME")} // trusts the system's authorities
	if s.caFile != "" {
		pem, err := os.ReadFile(s.caFile)
		if err != nil {
			return nil, fmt.Errorf("gossip: GOSSIP_TLS_CA: %w", err)
		}
		config.RootCAs, config.ServerName = x509.NewCertPool(), cmp.Or(config.ServerName, "gossip-grpc")
		if !config.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("gossip: GOSSIP_TLS_CA: %s has no certificate; create one with `gossip-grpc key ca`", s.caFile)
		}
	}
	if s.certFile != "" && s.keyFile != "" {
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			pair, err := tls.LoadX509KeyPair(s.certFile, s.keyFile)
			if err != nil {
				return nil, fmt.Errorf("gossip: GOSSIP_TLS_CERT and GOSSIP_TLS_KEY: %w", err)
			}
			return &pair, nil
		}
	}
	return config, nil
}

// reload returns the same pointer until a file changes. A missing or invalid file leaves the earlier value in place.
func (s *credentialSource) reload() *credentialSet {
	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Since(s.loadedAt) < checkInterval/2 {
		return s.current
	}
	next := *s.current
	for i, path := range []string{s.caFile, s.certFile, s.tokenFile} {
		if path == "" {
			continue
		}
		if contents, err := os.ReadFile(path); err == nil && len(contents) > 0 {
			next.files[i] = string(contents)
		}
	}
	if s.loadedAt = time.Now(); next.files != s.current.files {
		if authorities := x509.NewCertPool(); authorities.AppendCertsFromPEM([]byte(next.files[0])) {
			next.tls = next.tls.Clone()
			next.tls.RootCAs = authorities
		}
		next.token = cmp.Or(strings.TrimSpace(next.files[2]), next.token)
		s.current = &next
	}
	return s.current
}
