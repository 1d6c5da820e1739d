package gossip

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"regexp"
	"strconv"
	"strings"
	"time"
)

const (
	defaultPort     = "7947"
	maxSRVAddresses = 64
	// Timeouts of an SRV lookup. The second applies if an earlier result exists, because a failover is then waiting.
	firstLookupTimeout, lookupTimeout = 4 * time.Second, 500 * time.Millisecond
)

var (
	hostPattern = regexp.MustCompile(`^([\w.-]+|\[[\w:.%-]+\])(?::(\d+))?$`)
	srvPattern  = regexp.MustCompile(`^srv:(?://(?:([\d.]+|\[[[:xdigit:]:.]+\])(?::(\d+))?/|/)?)?([\w.-]+)$`)
)

// addressSource is one configured address. Only the monitor's goroutine uses it.
type addressSource struct {
	addresses []string // for an SRV name, the last result
	srvName   string
	resolver  *net.Resolver
}

func parseAddress(address string) (*addressSource, error) {
	if strings.HasPrefix(address, "unix:/") {
		return &addressSource{addresses: []string{address}}, nil
	}
	if match := hostPattern.FindStringSubmatch(address); match != nil {
		if port := cmp.Or(match[2], defaultPort); isPort(port) {
			return &addressSource{addresses: []string{match[1] + ":" + port}}, nil
		}
	} else if match := srvPattern.FindStringSubmatch(address); match != nil && isPort(cmp.Or(match[2], "53")) {
		resolver := net.DefaultResolver
		if match[1] != "" {
			resolver = &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
				return new(net.Dialer).DialContext(ctx, network, match[1]+":"+cmp.Or(match[2], "53"))
			}}
		}
		return &addressSource{srvName: match[3], resolver: resolver}, nil
	}
	return nil, fmt.Errorf("gossip: the address %q is not HOST:PORT, unix:/PATH or srv:NAME", address)
}

func isPort(text string) bool {
	port, err := strconv.ParseUint(text, 10, 16)
	return err == nil && port > 0
}

// refresh resolves an SRV name again. If that fails, the previous addresses stay.
func (s *addressSource) refresh(ctx context.Context) error {
	if s.srvName == "" {
		return nil
	}
	timeout := lookupTimeout
	if s.addresses == nil {
		timeout = firstLookupTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_, records, err := s.resolver.LookupSRV(ctx, "", "", s.srvName)
	var found []string
	for _, record := range records[:min(len(records), maxSRVAddresses)] {
		var hosts []string
		hosts, err = s.resolver.LookupHost(ctx, record.Target)
		for _, host := range hosts {
			found = append(found, net.JoinHostPort(host, strconv.Itoa(int(record.Port))))
		}
	}
	if len(found) == 0 {
		if cause := (*net.DNSError)(nil); errors.As(err, &cause) { // its own text always names the system's DNS server
			return fmt.Errorf("cannot resolve %s: %s", cause.Name, cause.Err)
		}
		return err
	}
	s.addresses = found[:min(len(found), maxSRVAddresses)]
	return nil
}
