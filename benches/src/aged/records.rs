//! Records and choices that follow from a seed.

/// The size of every record that a row reads.
pub(crate) const RECORD_BYTES: usize = 200;

/// The generator SplitMix64.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % end
    }

    /// An event of a shop, with [`RECORD_BYTES`] of text that JSON need not escape.
    pub(crate) fn record(&mut self) -> String {
        let mut record = format!(
            "order={} customer=c-{} article=a-{} quantity={} cents={} currency=EUR channel=web \
             warehouse=north-{} status=accepted payment=invoice delivery=standard language=en \
             schema=shop.orders.v2 source=checkout-service region=europe-west",
            self.below(100_000_000),
            self.below(1_000_000),
            self.below(5000),
            self.below(9),
            self.below(30_000),
            self.below(5),
        );
        record.truncate(RECORD_BYTES);
        record
    }
}
