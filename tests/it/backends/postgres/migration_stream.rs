//! Generates an application's writes and migrations from a seed. Without driftless, none of them can fail.
//!
//! Each transaction ends by storing a digest of every table in the table `ledger`. So any copy can show by itself whether
//! it has the tables as they were at one moment.

use driftless_testkit::random::SplitMix;

/// The start of the name of every table that is generated here.
pub const PREFIX: &str = "shop_";
/// Every database needs this before it can have the tables.
pub const OTHER_METHOD: &str = "create access method other type table handler heap_tableam_handler";
/// The table with `replica identity full`.
pub const FULL_IDENTITY: &str = "shop_full";

/// A table that is no partition.
#[derive(Clone, Default)]
struct ShopTable {
    name: String,
    /// The columns that migrations have added.
    columns: Vec<String>,
    /// The numbers of its partitions. Number `n` has the ids from `1000 * n` on.
    partitions: Vec<usize>,
    /// For a detached partition, the index of its former table, and its number.
    origin: Option<(usize, usize)>,
}

impl ShopTable {
    /// Returns the first id of each range in which the table has rows.
    fn ranges(&self) -> Vec<usize> {
        match self.origin {
            Some((_, number)) => vec![1000 * number],
            None if self.partitions.is_empty() => vec![0],
            None => self.partitions.iter().map(|number| 1000 * number).collect(),
        }
    }

    fn refill(&self) -> String {
        let ranges = self.ranges().into_iter();
        ranges.map(|first| fill(&self.name, first)).collect()
    }
}

fn fill(table: &str, first: usize) -> String {
    format!(
        "insert into {table} (id, amount) select {first} + i, random() * 1000 from generate_series(0, 59) i; "
    )
}

fn bounds(number: usize) -> String {
    format!("for values from ({number}000) to ({number}999)")
}

/// Returns a query for the name, the number of rows and a digest of each of `tables`.
pub fn digests<'a>(tables: impl IntoIterator<Item = &'a str>) -> String {
    let digest = |table| {
        format!(
            "select '{table}', count(*), md5(string_agg(id || ':' || amount, ',' order by id)) from {table}"
        )
    };
    Vec::from_iter(tables.into_iter().map(digest)).join(" union all ")
}

/// The schema of the application, and the source of its next statements.
pub struct MigrationStream {
    random: SplitMix,
    has_virtual_columns: bool,
    /// Two plain tables, two partitioned ones, and then detached partitions.
    tables: Vec<ShopTable>,
    /// The last number that a column or a partition has got.
    number: usize,
}

impl MigrationStream {
    /// Returns the stream, and the transaction that creates its tables.
    pub fn new(seed: u64, has_virtual_columns: bool) -> (Self, String) {
        let names = ["shop_plain", FULL_IDENTITY, "shop_events", "shop_logs"];
        let table = |name: &str| ShopTable {
            name: name.to_owned(),
            ..ShopTable::default()
        };
        let mut stream = Self {
            random: SplitMix(seed),
            has_virtual_columns,
            tables: names.map(table).into(),
            number: 0,
        };

        let mut sql = format!(
            "{OTHER_METHOD};
             create table ledger (name text primary key, size bigint, digest text);
             create table shop_plain (id int primary key, amount int not null, ticket serial);
             create table shop_full (id int primary key, amount int not null, ticket serial, note text);
             alter table shop_full replica identity full;
             create table shop_events (id int primary key, amount int not null) partition by range (id);
             create table shop_logs (like shop_events including all) partition by range (id);
             create table shop_logs_rest partition of shop_logs default;"
        );
        sql += &(stream.tables[0].refill() + &stream.tables[1].refill());
        for root in [2, 2, 3, 3] {
            sql += &stream.create_partition(root);
        }
        let sql = stream.with_ledger(&sql);
        (stream, sql)
    }

    pub fn table_names(&self) -> impl Iterator<Item = &str> {
        self.tables.iter().map(|table| &*table.name)
    }

    /// Completes a transaction. Its result is the number of rows in all generated tables and in the ledger.
    fn with_ledger(&self, sql: &str) -> String {
        format!(
            "{sql} delete from ledger; insert into ledger {}; select sum(size + 1) from ledger",
            digests(self.table_names())
        )
    }

    /// Returns a transaction that inserts, updates and deletes rows of every table.
    pub fn next_write(&mut self) -> String {
        let mut sql = String::new();
        for table in &self.tables {
            let name = &table.name;
            let first = self.random.pick(&table.ranges());
            let [new, changed, gone] = [(); 3].map(|()| first + self.random.below(80));
            sql += &format!(
                "insert into {name} (id, amount) values ({new}, 1) on conflict do nothing; \
                 update {name} set amount = amount + 1 where id between {changed} and {changed} + 3; \
                 delete from {name} where id = {gone} and id % 1000 > 30; "
            );
        }
        self.with_ledger(&sql)
    }

    /// Returns a transaction of one to three migrations. It may hold their locks for longer than `deadlock_timeout`.
    pub fn next_migration(&mut self) -> String {
        if self.random.below(12) == 0 {
            // Each locks one table only, so it cannot deadlock with pgbench.
            let sql = self.random.pick(&[
                "alter table pgbench_tellers alter tbalance type int using tbalance + 0;",
                "alter table pgbench_branches add if not exists note text default 'new';",
                "cluster pgbench_branches using pgbench_branches_pkey;",
            ]);
            return self.with_ledger(sql);
        }

        let mut sql = self.next_step();
        for _ in 0..self.random.below(3) {
            let pause = self.random.pick(&[0.0, 0.3, 1.2]);
            sql += &format!("do $$ begin perform pg_sleep({pause}); end $$; ");
            sql += &self.next_step();
        }
        self.with_ledger(&sql)
    }

    fn next_step(&mut self) -> String {
        let table = self.random.below(4);
        let root = 2 + self.random.below(2);
        let partitions = self.tables[root].partitions.len();
        match self.random.below(14) {
            0..=3 if self.tables[table].columns.len() > 2 => self.drop_column(table),
            0 | 1 => self.add_column(table),
            2 => self.add_generated_column(table),
            3 if self.tables[1].columns.is_empty() => self.add_generated_column(1),
            3 => self.drop_column(1),
            4 => {
                let new_type = self.random.pick(&["int", "int", "bigint"]);
                let name = &self.tables[table].name;
                format!("alter table {name} alter amount type {new_type} using amount + 1; ")
            }
            5 | 6 => self.rewrite(table),
            7 => {
                let step = 1 + self.random.below(3);
                let first = self.random.below(2);
                let alter = |table: usize| {
                    let name = &self.tables[table].name;
                    format!("alter sequence {name}_ticket_seq increment {step}; ")
                };
                alter(first) + &alter(1 - first)
            }
            _ if self.tables.len() > 6 => format!("drop table {}; ", self.tables.remove(4).name),
            8 => self.create_partition(root) + &self.remove_partition(root, partitions),
            9 | 10 if partitions < 4 => self.create_partition(root),
            11 if partitions < 4 => self.attach_partition(root),
            _ if partitions > 1 => self.remove_partition(root, 0),
            _ => self.attach_partition(root),
        }
    }

    fn new_column(&mut self, table: usize, definition: &str) -> String {
        self.number += 1;
        let column = format!("c{}", self.number);
        let table = &mut self.tables[table];
        table.columns.push(column.clone());
        format!("alter table {} add {column} {definition}; ", table.name)
    }

    fn add_column(&mut self, table: usize) -> String {
        let definition = self.random.pick(&[
            "int",
            "text default 'old'",
            "int not null default 5",
            "float8 default random()",
        ]);
        self.new_column(table, definition)
    }

    fn add_generated_column(&mut self, table: usize) -> String {
        let is_virtual = self.random.below(2) == 0 && self.has_virtual_columns;
        let kind = if is_virtual { "virtual" } else { "stored" };
        self.new_column(table, &format!("int generated always as (id * 2) {kind}"))
    }

    fn drop_column(&mut self, table: usize) -> String {
        let table = &mut self.tables[table];
        let column = table.columns.remove(self.random.below(table.columns.len()));
        format!("alter table {} drop {column}; ", table.name)
    }

    fn rewrite(&mut self, table: usize) -> String {
        let table = &self.tables[table];
        let name = &table.name;
        let leaf = match table.partitions.first() {
            Some(number) => format!("{name}_{number}"),
            None => name.clone(),
        };
        match self.random.below(4) {
            0 => format!("truncate {name}; {}", table.refill()),
            1 => format!("truncate {leaf}; {}", fill(name, table.ranges()[0])),
            2 => format!("cluster {leaf} using {leaf}_pkey; "),
            _ => format!(
                "alter table {leaf} set access method other; alter table {leaf} set access method heap; "
            ),
        }
    }

    fn create_partition(&mut self, root: usize) -> String {
        self.number += 1;
        let number = self.number;
        let root = &mut self.tables[root];
        root.partitions.push(number);
        let name = &root.name;
        let create = format!("create table {name}_{number} partition of {name}");
        format!("{create} {}; {}", bounds(number), fill(name, 1000 * number))
    }

    /// Attaches a former partition if it still has the table's columns, and otherwise a new table.
    fn attach_partition(&mut self, root: usize) -> String {
        let ShopTable { name, columns, .. } = self.tables[root].clone();
        let fits = |table: &ShopTable| {
            table.origin.is_some_and(|(origin, _)| origin == root) && table.columns == columns
        };
        let (number, prepare) = match self.tables.iter().position(fits) {
            Some(index) => {
                let (_, number) = self.tables.remove(index).origin.unwrap();
                // The table's column may have got another type since.
                let retype = format!(
                    "do $$ begin execute 'alter table {name}_{number} alter amount type ' || \
                     (select pg_typeof(amount) from {name} limit 1); end $$; "
                );
                (number, retype)
            }
            None => {
                self.number += 1;
                let new = format!("{name}_{}", self.number);
                let create = format!("create table {new} (like {name} including all); ");
                (self.number, create + &fill(&new, 1000 * self.number))
            }
        };
        self.tables[root].partitions.push(number);
        let attach = format!("alter table {name} attach partition {name}_{number}");
        format!("{prepare}{attach} {}; ", bounds(number))
    }

    /// Detaches or drops the partition at `index`.
    fn remove_partition(&mut self, root: usize, index: usize) -> String {
        let number = self.tables[root].partitions.remove(index);
        let ShopTable { name, columns, .. } = self.tables[root].clone();
        if self.random.below(3) == 0 {
            return format!("drop table {name}_{number}; ");
        }
        self.tables.push(ShopTable {
            name: format!("{name}_{number}"),
            columns,
            partitions: Vec::new(),
            origin: Some((root, number)),
        });
        format!("alter table {name} detach partition {name}_{number}; ")
    }
}
