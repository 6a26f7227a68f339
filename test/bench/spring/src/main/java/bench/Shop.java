package bench;

import bench.Entities.Address;
import bench.Entities.CartItem;
import bench.Entities.Customer;
import bench.Entities.Line;
import bench.Entities.Purchase;
import bench.Warehouse.Item;
import bench.Warehouse.Order;
import bench.Warehouse.Sale;
import io.github.concordattx.spring.ConcordatTransaction;
import jakarta.persistence.EntityManager;
import jakarta.persistence.PersistenceContext;
import java.util.List;
import org.apache.seata.spring.annotation.GlobalTransactional;
import org.springframework.context.annotation.Profile;
import org.springframework.stereotype.Service;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

/** The checkout: with a cart of two items, it sends ten queries, three INSERTs and two UPDATEs to two databases. */
@Service
@Profile("!warehouse")
public class Shop {
    private final TransactionTemplate transaction;
    private final Warehouse warehouse;

    @PersistenceContext(unitName = "sales")
    private EntityManager sales;

    Shop(PlatformTransactionManager salesManager, Warehouse warehouse) {
        this.transaction = new TransactionTemplate(salesManager);
        this.warehouse = warehouse;
    }

    /** Each annotation has an effect only in its own profile. With Narayana, the warehouse joins this transaction. */
    @ConcordatTransaction
    @GlobalTransactional
    public void checkout(int customer) {
        transaction.executeWithoutResult(_ -> buyCart(customer));
    }

    private void buyCart(int customerId) {
        Customer customer = sales.find(Customer.class, customerId);
        Address address = sales.find(Address.class, customerId);
        long earlierPurchases = sales.createQuery("select count(*) from Purchase where customer = ?1", Long.class)
                .setParameter(1, customerId)
                .getSingleResult();
        List<CartItem> cart = sales.createQuery("from CartItem where customer = ?1 order by product", CartItem.class)
                .setParameter(1, customerId)
                .getResultList();

        List<Item> items = cart.stream().map(item -> new Item(item.product, item.quantity)).toList();
        List<Sale> sold = warehouse.sell(new Order(customer.currency, items));

        Purchase purchase = new Purchase();
        purchase.customer = customerId;
        purchase.recipient = String.join(", ", customer.name, address.street, address.city);
        purchase.welcome = earlierPurchases == 0;
        purchase.total = sold.stream().mapToLong(Sale::cents).sum();
        sales.persist(purchase);
        sold.forEach(sale -> sales.persist(lineFor(sale, purchase)));
    }

    private static Line lineFor(Sale sale, Purchase purchase) {
        Line line = new Line();
        line.purchase = purchase;
        line.product = sale.item().product();
        line.description = sale.description();
        line.quantity = sale.item().quantity();
        line.cents = sale.cents();
        return line;
    }
}
