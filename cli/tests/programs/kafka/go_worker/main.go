// Like workers.py, with franz-go or sarama:
//
//	go_worker LIBRARY ROLE ADDRESSES TOPIC GROUP [NAME=VALUE]...
//
// Only the consumer of franz-go has settings: group.protocol and metadata.min.age.ms. SIGTERM ends
// the worker at once.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"time"
)

// Lets faults arrive between the steps of a transaction.
const stepInterval = 50 * time.Millisecond

const userName = "shop"

type job struct {
	library      string
	addresses    []string
	topic        string
	group        string
	sendInterval time.Duration
	newProtocol  bool
	usesLz4      bool
	// Zero stands for the default.
	metadataMinAge time.Duration
	// Without a token, the client uses neither TLS nor SASL.
	token string
	tls   *tls.Config
}

func main() {
	roles := map[string]map[string]func(job) error{
		"franz_go": {"produce": produceWithFranz, "consume": consumeWithFranz, "copy": copyWithFranz},
		"sarama":   {"produce": produceWithSarama, "consume": consumeWithSarama, "copy": copyWithSarama},
	}
	library, role := os.Args[1], os.Args[2]
	work := job{
		library:      library,
		addresses:    strings.Split(os.Args[3], ","),
		topic:        os.Args[4],
		group:        os.Args[5],
		sendInterval: 10 * time.Millisecond,
	}
	for _, setting := range os.Args[6:] {
		check(work.set(setting))
	}
	check(roles[library][role](work))
}

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "fatal:", err)
		os.Exit(1)
	}
}

func (work *job) set(setting string) (err error) {
	switch name, value, _ := strings.Cut(setting, "="); name {
	case "ca":
		work.tls, err = trusting(value)
	case "token":
		work.token = value
	case "send.interval.ms":
		work.sendInterval, err = time.ParseDuration(value + "ms")
	case "metadata.min.age.ms":
		work.metadataMinAge, err = time.ParseDuration(value + "ms")
	case "group.protocol":
		work.newProtocol = value == "consumer"
	case "compression.type":
		work.usesLz4 = value == "lz4"
	default:
		err = fmt.Errorf("no setting is called %s", name)
	}
	return err
}

func trusting(caFile string) (*tls.Config, error) {
	certificate, err := os.ReadFile(caFile)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(certificate)
	return &tls.Config{RootCAs: roots}, nil
}

func (work job) copiesTopic() string {
	return work.topic + ".copies"
}

// sendValues never returns.
func (work job) sendValues(send func(value string)) error {
	for number := 0; ; number++ {
		value := fmt.Sprintf("%s %d", work.library, number)
		report("sent", value)
		send(value)
		time.Sleep(work.sendInterval)
	}
}

func report(kind string, details ...any) {
	seconds := float64(time.Now().UnixMicro()) / 1e6
	check(json.NewEncoder(os.Stdout).Encode(append([]any{seconds, kind}, details...)))
}

func reportChange(kind string, partitions []int32) {
	var details []any
	for _, partition := range partitions {
		details = append(details, partition)
	}
	report(kind, details...)
}
