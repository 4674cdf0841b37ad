// The roles with franz-go.

package main

import (
	"context"
	"errors"
	"log"
	"os"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

func franzOptions(work job) []kgo.Opt {
	now := func() string { return time.Now().Format("15:04:05.000 ") }
	options := []kgo.Opt{
		kgo.SeedBrokers(work.addresses...),
		kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelWarn, now)),
	}
	if work.usesLz4 {
		options = append(options, kgo.ProducerBatchCompression(kgo.Lz4Compression()))
	}
	if work.token != "" {
		login := plain.Auth{User: userName, Pass: work.token}
		options = append(options, kgo.DialTLSConfig(work.tls), kgo.SASL(login.AsMechanism()))
	}
	return options
}

func franzMemberOptions(work job) []kgo.Opt {
	note := func(kind string) func(context.Context, *kgo.Client, map[string][]int32) {
		return func(_ context.Context, _ *kgo.Client, partitions map[string][]int32) {
			reportChange(kind, partitions[work.topic])
		}
	}
	options := append(franzOptions(work),
		kgo.ConsumerGroup(work.group),
		kgo.ConsumeTopics(work.topic),
		kgo.OnPartitionsAssigned(note("assigned")),
		kgo.OnPartitionsRevoked(note("revoked")),
		kgo.OnPartitionsLost(note("lost")),
	)
	if work.metadataMinAge != 0 {
		options = append(options, kgo.MetadataMinAge(work.metadataMinAge))
	}
	if work.newProtocol {
		options = append(options, kgo.ServerSideBalancer(), kgo.WithHooks(noFallback{}))
	}
	return options
}

// noFallback ends the worker if franz-go returns to the classic protocol, which it does silently.
type noFallback struct{}

func (noFallback) OnBrokerE2E(_ kgo.BrokerMetadata, key int16, _ kgo.BrokerE2E) {
	if key == kmsg.JoinGroup.Int16() {
		check(errors.New("the client uses the classic protocol"))
	}
}

func produceWithFranz(work job) error {
	client, err := kgo.NewClient(franzOptions(work)...)
	if err != nil {
		return err
	}
	return work.sendValues(func(value string) {
		record := &kgo.Record{Topic: work.topic, Key: []byte(value), Value: []byte(value)}
		client.Produce(context.Background(), record, func(stored *kgo.Record, err error) {
			if err != nil {
				report("failed", value, err.Error())
			} else {
				report("acknowledged", value, stored.Partition, stored.Offset)
			}
		})
	})
}

// The errors of a poll only inform: the client goes on by itself.
func pollWithFranz(client *kgo.Client) []*kgo.Record {
	fetches := client.PollFetches(context.Background())
	fetches.EachError(func(_ string, _ int32, err error) { log.Printf("poll: %v", err) })
	return fetches.Records()
}

func consumeWithFranz(work job) error {
	client, err := kgo.NewClient(franzMemberOptions(work)...)
	if err != nil {
		return err
	}
	for {
		for _, got := range pollWithFranz(client) {
			report("received", string(got.Value), got.Partition, got.Offset)
		}
	}
}

func copyWithFranz(work job) error {
	session, err := kgo.NewGroupTransactSession(append(franzMemberOptions(work),
		kgo.TransactionalID(work.group),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
	)...)
	if err != nil {
		return err
	}
	for {
		if batch := pollWithFranz(session.Client()); len(batch) > 0 {
			if err := transactWithFranz(work, session, batch); err != nil {
				return err
			}
		}
	}
}

// After an abort, the session returns to the offsets of the group. Each of its errors is fatal.
func transactWithFranz(work job, session *kgo.GroupTransactSession, batch []*kgo.Record) error {
	var copies []*kgo.Record
	for _, got := range batch {
		record := kgo.Record{Topic: work.copiesTopic(), Partition: got.Partition, Value: got.Value}
		copies = append(copies, &record)
	}
	if err := session.Begin(); err != nil {
		return err
	}
	failure := session.ProduceSync(context.Background(), copies...).FirstErr()
	time.Sleep(stepInterval)
	isCommitted, err := session.End(context.Background(), failure == nil)
	switch {
	case err != nil:
		return err
	case failure != nil:
		report("aborted", failure.Error())
	case !isCommitted:
		report("aborted", "by the session")
	default:
		for _, got := range batch {
			report("copied", string(got.Value))
		}
	}
	return nil
}
