// The roles with sarama.

package main

import (
	"context"
	"log"
	"os"
	"sync"
	"time"

	"github.com/IBM/sarama"
)

const batchMax = 500

func saramaConfig(work job) *sarama.Config {
	sarama.Logger = log.New(os.Stderr, "", log.Ltime|log.Lmicroseconds)
	config := sarama.NewConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	if work.token != "" {
		config.Net.TLS.Enable = true
		config.Net.TLS.Config = work.tls
		config.Net.SASL.Enable = true
		config.Net.SASL.User = userName
		config.Net.SASL.Password = work.token
	}
	return config
}

// sarama refuses idempotence without these settings.
func saramaProducerConfig(work job) *sarama.Config {
	config := saramaConfig(work)
	config.Producer.Idempotent = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Net.MaxOpenRequests = 1
	config.Producer.Return.Successes = true
	if work.usesLz4 {
		config.Producer.Compression = sarama.CompressionLZ4
	}
	return config
}

func produceWithSarama(work job) error {
	producer, err := sarama.NewAsyncProducer(work.addresses, saramaProducerConfig(work))
	if err != nil {
		return err
	}
	go func() {
		for {
			select {
			case stored := <-producer.Successes():
				report("acknowledged", stored.Value, stored.Partition, stored.Offset)
			case failure := <-producer.Errors():
				report("failed", failure.Msg.Value, failure.Err.Error())
			}
		}
	}()
	return work.sendValues(func(value string) {
		text := sarama.StringEncoder(value)
		producer.Input() <- &sarama.ProducerMessage{Topic: work.topic, Key: text, Value: text}
	})
}

// A member passes the records of all its partitions to one function, in batches.
type saramaMember struct {
	topic      string
	process    func(sarama.ConsumerGroupSession, []*sarama.ConsumerMessage)
	records    chan *sarama.ConsumerMessage
	processing sync.WaitGroup
}

func (member *saramaMember) run(work job, config *sarama.Config) error {
	group, err := sarama.NewConsumerGroup(work.addresses, work.group, config)
	if err != nil {
		return err
	}
	for {
		// Each call lasts for one session.
		if err := group.Consume(context.Background(), []string{work.topic}, member); err != nil {
			log.Printf("session: %v", err)
			time.Sleep(stepInterval)
		}
	}
}

func (member *saramaMember) Setup(session sarama.ConsumerGroupSession) error {
	reportChange("assigned", session.Claims()[member.topic])
	member.records = make(chan *sarama.ConsumerMessage, batchMax)
	member.processing.Go(func() {
		for first := range member.records {
			batch := []*sarama.ConsumerMessage{first}
			for range len(member.records) {
				batch = append(batch, <-member.records)
			}
			member.process(session, batch)
		}
	})
	return nil
}

func (member *saramaMember) ConsumeClaim(_ sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for got := range claim.Messages() {
		member.records <- got
	}
	return nil
}

func (member *saramaMember) Cleanup(session sarama.ConsumerGroupSession) error {
	close(member.records)
	member.processing.Wait()
	reportChange("revoked", session.Claims()[member.topic])
	return nil
}

func consumeWithSarama(work job) error {
	member := saramaMember{topic: work.topic}
	member.process = func(session sarama.ConsumerGroupSession, batch []*sarama.ConsumerMessage) {
		for _, got := range batch {
			report("received", string(got.Value), got.Partition, got.Offset)
			session.MarkMessage(got, "")
		}
	}
	return member.run(work, saramaConfig(work))
}

func copyWithSarama(work job) error {
	producerConfig := saramaProducerConfig(work)
	producerConfig.Producer.Transaction.ID = work.group
	producerConfig.Producer.Partitioner = sarama.NewManualPartitioner
	producer, err := sarama.NewSyncProducer(work.addresses, producerConfig)
	if err != nil {
		return err
	}
	member := saramaMember{topic: work.topic}
	member.process = func(session sarama.ConsumerGroupSession, batch []*sarama.ConsumerMessage) {
		// The next session begins at the offsets of the group.
		for session.Context().Err() == nil {
			err := transactWithSarama(work, producer, session, batch)
			if err == nil {
				for _, got := range batch {
					report("copied", string(got.Value))
				}
				return
			}
			report("aborted", err.Error())
			check(endWithSarama(producer, producer.AbortTxn))
		}
	}
	config := saramaConfig(work)
	config.Consumer.Offsets.AutoCommit.Enable = false
	return member.run(work, config)
}

// After an error, the transaction needs an abort.
func transactWithSarama(
	work job, producer sarama.SyncProducer, session sarama.ConsumerGroupSession, batch []*sarama.ConsumerMessage,
) error {
	check(producer.BeginTxn())
	var copies []*sarama.ProducerMessage
	for _, got := range batch {
		value := sarama.ByteEncoder(got.Value)
		record := sarama.ProducerMessage{Topic: work.copiesTopic(), Partition: got.Partition, Value: value}
		copies = append(copies, &record)
	}
	if err := producer.SendMessages(copies); err != nil {
		return err
	}
	time.Sleep(stepInterval)
	member := sarama.NewConsumerGroupMetadataFromSession(session, work.group, nil)
	for _, got := range batch {
		if err := producer.AddMessageToTxnWithGroupMetadata(got, member, nil); err != nil {
			return err
		}
	}
	return endWithSarama(producer, producer.CommitTxn)
}

// Repeats a commit or an abort, unless the producer calls its error abortable or fatal.
func endWithSarama(producer sarama.SyncProducer, end func() error) error {
	for {
		err := end()
		if err == nil || producer.TxnStatus()&sarama.ProducerTxnFlagInError != 0 {
			return err
		}
		log.Printf("end of the transaction: %v", err)
		time.Sleep(stepInterval)
	}
}
