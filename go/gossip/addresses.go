package gossip

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	defaultPort     = "7947"
	maxSRVAddresses = 64
	zeroWeight      = 0.01 // stands for a weight of 0, which RFC 2782 gives a very small chance
	// Timeouts of an SRV lookup. The second applies if an earlier result exists, because a failover is then waiting.
	firstLookupTimeout, lookupTimeout = 4 * time.Second, 500 * time.Millisecond
)

var (
	hostPattern      = regexp.MustCompile(`^([\w.-]+|\[[\w:.%-]+\])(?::(\d+))?$`)
	tlsSchemePattern = regexp.MustCompile(`(?i)^(https|grpcs)://`)
	srvPattern       = regexp.MustCompile(`^srv:(?://(?:([\d.]+|\[[[:xdigit:]:.]+\])(?::(\d+))?/|/)?)?([\w.-]+)$`)
)

// target is one node's address. Priority, weight and lot order the addresses of an SRV name.
type target struct {
	address  string
	priority uint16
	weight   uint16
	lot      float64
}

// addressSource is one configured address. Only the monitor's goroutine uses it.
type addressSource struct {
	targets  []target // for an SRV name, the last result
	srvName  string
	resolver *net.Resolver
}

func parseAddress(address string) (*addressSource, error) {
	if strings.HasPrefix(address, "unix:/") {
		return &addressSource{targets: []target{{address: address}}}, nil
	}
	if match := hostPattern.FindStringSubmatch(address); match != nil {
		if port := cmp.Or(match[2], defaultPort); isPort(port) {
			return &addressSource{targets: []target{{address: match[1] + ":" + port}}}, nil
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

// isLocal reports whether an address is on this machine. It resolves no name, because the records may change.
func isLocal(address string) bool {
	match := hostPattern.FindStringSubmatch(address)
	if match == nil {
		return strings.HasPrefix(address, "unix:/")
	}
	return strings.EqualFold(match[1], "localhost") || net.ParseIP(strings.Trim(match[1], "[]")).IsLoopback()
}

func isPort(text string) bool {
	port, err := strconv.ParseUint(text, 10, 16)
	return err == nil && port > 0
}

// refresh resolves an SRV name again. If that fails, the previous addresses stay. Addresses of one priority are drawn by
// weight with shuffle, and are otherwise sorted, as the Python client does.
func (s *addressSource) refresh(ctx context.Context, shuffle bool) error {
	if s.srvName == "" {
		return nil
	}
	timeout := lookupTimeout
	if s.targets == nil {
		timeout = firstLookupTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_, records, err := s.resolver.LookupSRV(ctx, "", "", s.srvName)
	slices.SortFunc(records, func(a, b *net.SRV) int {
		return cmp.Or(cmp.Compare(a.Priority, b.Priority), cmp.Compare(a.Target, b.Target), cmp.Compare(a.Port, b.Port))
	})
	var found []target
	for _, record := range records[:min(len(records), maxSRVAddresses)] {
		if record.Target == "." || record.Port == 0 { // the service is not offered
			continue
		}
		var hosts []string
		hosts, err = s.resolver.LookupHost(ctx, record.Target)
		for _, host := range hosts {
			next := target{address: net.JoinHostPort(host, strconv.Itoa(int(record.Port))), priority: record.Priority, weight: record.Weight}
			if shuffle {
				next.lot = rand.ExpFloat64() / max(float64(record.Weight), zeroWeight)
			}
			found = append(found, next)
		}
	}
	if len(found) == 0 {
		if cause, ok := errors.AsType[*net.DNSError](err); ok { // its own text always names the system's DNS server
			return fmt.Errorf("cannot resolve %s: %s", cause.Name, cause.Err)
		}
		return err
	}
	slices.SortFunc(found, func(a, b target) int {
		return cmp.Or(cmp.Compare(a.priority, b.priority), cmp.Compare(a.lot, b.lot), cmp.Compare(a.address, b.address))
	})
	s.targets = found[:min(len(found), maxSRVAddresses)]
	return nil
}
